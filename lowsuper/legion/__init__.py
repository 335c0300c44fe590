"""Leader election: only the lord (leader) of a legion (cluster) runs its daemons.

The packages `udp` and `etcd` each contain a pure election state machine and a driver that does its
I/O. Their common parts are `states`, `step` and `driver`.

Elections run in the `agent`, a separate process that reads its `agent_config`, opens its sockets
and then enters a `sandbox`. It exchanges `messages` with the master, whose side is implemented in
`master` and `process`.
"""
