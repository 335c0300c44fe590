"""Converts systemd units."""
