"""Readers that turn files, arguments and the environment into options."""
