"""The running master, which connects the state machines of `core` to the operating system."""
