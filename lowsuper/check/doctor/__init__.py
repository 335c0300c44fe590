"""The `doctor` subcommand, which tests what the host supports."""
