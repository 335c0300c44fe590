"""The process that stays outside a jail and supervises it."""
