"""Smart daemons, which outlive the master: pidfile reading, verification and adoption."""
