"""Starts, tracks and signals the processes of daemons and of their commands."""
