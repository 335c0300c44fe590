"""Converts supervisord configurations."""
