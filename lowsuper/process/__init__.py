"""Process creation and tracking: spawn plans, daemon runs and kill domains."""
