"""Which paths, links and files a privileged process may trust, and how it opens them."""
