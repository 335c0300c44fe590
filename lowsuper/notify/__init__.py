"""Readiness and health of daemons: probes, watchdogs and the sd_notify(3) protocol."""
