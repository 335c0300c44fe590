"""Log events and their messages."""
