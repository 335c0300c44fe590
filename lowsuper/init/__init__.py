"""System boot and shutdown for a master started by `lowsuper-init` (PID 1)."""
