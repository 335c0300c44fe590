"""Scheduling of daemons that run at fixed times or intervals."""
