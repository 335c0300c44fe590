"""The sd_notify(3) protocol: messages from daemons, and to our own service manager."""
