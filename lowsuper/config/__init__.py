"""Parse and validate configuration files into a `MasterSpec`.

Only `files`, `commands` and `streams` in `config.read` perform I/O. Unless documented otherwise,
value parsers (`parse_*`) raise ValueError with a message for the user. A `problems` parameter is a
list, owned by the caller, to which errors and warnings are appended.
"""
