"""Live upgrades: saves the master's state, executes the new program and restores the state."""
