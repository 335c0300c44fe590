"""`lowsuper convert`: translate another supervisor's configuration to lowsuper's."""
