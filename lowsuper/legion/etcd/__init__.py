"""Leader election with etcd leases."""
