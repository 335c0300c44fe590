"""An exhaustive exploration of deployments, which drives the real supervisor as a black box.

`systems` lists the configurations and commands, `model` simulates processes and an operator,
`properties` says what must hold, and `search` visits every state. `canonical` makes equivalent
states equal, and `adapter` is the only module that depends on the internals of lowsuper.
"""
