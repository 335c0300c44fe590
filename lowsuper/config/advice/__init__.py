"""Diagnostics and hints for configuration mistakes."""
