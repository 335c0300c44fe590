"""The configuration model and the state machines of the daemons and the master.

This package performs no I/O. Its functions map a state, an event and the current time to a new
state and a list of actions.
"""
