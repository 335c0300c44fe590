"""Parsing and validation of options that apply to a whole master."""
