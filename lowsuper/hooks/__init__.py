"""Run the configured hooks at each phase of the master's startup and shutdown."""
