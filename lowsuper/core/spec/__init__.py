"""The specification records that a configuration is parsed into."""
