"""Records, errors, units and serialization used by every package."""
