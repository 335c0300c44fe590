"""Jails: running the master in separate namespaces or under a different root directory.

The launched process, called the outer process, stays on the host. It forks a child that sets up the
jail and becomes the jailed master.
"""
