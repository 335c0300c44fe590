"""The `check` and `doctor` subcommands: validate a configuration and test the host."""
