"""`lowsuper run FILE -- COMMAND`: runs daemons for the duration of one command."""
