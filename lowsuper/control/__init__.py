"""The control socket: its protocol, permissions, server and request handlers."""
