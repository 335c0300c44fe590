"""Leader election with uWSGI's UDP protocol."""
