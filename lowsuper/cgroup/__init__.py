"""Management of a master's cgroup v2 subtree and its resource limits."""
