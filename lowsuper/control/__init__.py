"""The control socket: its discovery, protocol, permissions and server."""
