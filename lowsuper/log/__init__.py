"""Logging for the master, and routing of daemon output."""
