"""Run the daemons of the pytest `services` fixture in another machine, over OpenSSH.

`plugin` connects pytest through a `channel` to the `machine` process, which starts `agent` in the
guest through `ssh`. The agent calls `lowsuper.launch` on a copy of the `project`. `forwards` makes
the daemons' sockets available at the same addresses on the host, including the control socket, to
which `client` connects. `command` runs programs through the agent.

This package is imported only if pytest is given --lowsuper-vagrant or --lowsuper-ssh-config.
"""
