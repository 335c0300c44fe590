"""Network interfaces, addresses and routes for the host and for jails."""
