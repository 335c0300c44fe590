"""OCI images: the cache, the settings that an image implies, and per-run overlays."""
