"""The combination campaign: features, states and operations, pairwise, with real processes.

A seed selects a scenario: one master, several daemons with their features and states, and a few
operations. The scenario runs in private namespaces, and the checker asserts the six invariants of
the design document. It observes only exit codes, JSON, /proc and the records of the test daemon,
so it can test any release. Run it with tests/integration/campaigns/life.py.

Each exception to an invariant is marked "Known limit" where the checker allows it.

features    the classification of daemon keys, and which features can be combined
states      the states of a daemon: how to reach and to recognize them
operations  the requests and faults, and which daemons each may affect
plan        seed -> scenario, choosing combinations that have not occurred yet
subject     one test daemon: its configuration, control files and records
testbed     the master and its environment
checker     the invariants about processes
output      the invariant about output
scenario    the course of one scenario, inside its namespaces
deployment  a scenario of good and faulty releases, with the properties of a deployment
runner      many scenarios, in parallel
report      the coverage reached
"""
