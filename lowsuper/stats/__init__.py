"""Statistics endpoints in uWSGI's JSON format and in OpenMetrics format."""
