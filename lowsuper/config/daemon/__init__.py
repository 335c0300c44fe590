"""Parsing and validation of daemon keys."""
