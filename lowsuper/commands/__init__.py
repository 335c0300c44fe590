"""Subcommands that query or control a running master."""
