"""Readiness probes and health checks."""
