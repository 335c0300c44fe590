"""Wrappers for Linux kernel interfaces, one per module, without supervision policy."""
