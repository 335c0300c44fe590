"""Converts Docker Compose projects."""
