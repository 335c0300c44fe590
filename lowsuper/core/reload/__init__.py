"""Comparison of an old and a new configuration."""
