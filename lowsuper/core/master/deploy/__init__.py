"""Deployments: how `apply` and a rolling restart replace daemons, and recover from a failure.

`plan` decides on a deployment, with `awaited`, `edits`, `retries` and `substitutes`. `apply` begins
it, `attempts` lets running oneshots finish, and `rollout` replaces the daemons in turn, some with
`overlap` or `pauses`. `trials` judges each new run, and `recovery`, `releases` and `rejected` deal
with one that has failed. docs/design.rst follows a failed `apply` step by step.

These are the words of a deployment. The first ten name fields of `core.master.states.Deployment`.

plan (`replacements`, `removals`)
    What `apply` still has to do: a `Replacement` for each new or changed daemon, and a `Removal`
    for each removed one. It is unrelated to the plan of a start. `apply.begin` sets the fields, and
    `recovery` drops each finished entry.
rollout (`rollouts`)
    A queue of daemons that are replaced one at a time. The field is set by `apply` and
    `restart --rolling`.
trial (`trials`)
    The test of a new run; see ROLLING RESTARTS in lowsuper-deploy(5). The field is set when the
    daemon is replaced, and cleared when the run passes or fails.
pinned
    Bound to an earlier configuration, even when it restarts after a crash. It is unrelated to the
    pinning of modules. The field is set when `apply` queues or reverts the daemon. Its turn, a
    reload or a `stop` clears it. `pending.find_running_spec` gives that configuration.
spared
    Untouched by `apply`, and allowed to restart after a crash although a oneshot that it requires
    has failed. `apply.begin` sets this, until those oneshots succeed or a `stop`.
old instance, alias (`old_instances`)
    The previous process of an `overlap` daemon, and its name, NAME~RUN. It is a daemon outside the
    configuration. The field is set by `overlap.replace`.
outcome (`outcomes`)
    What a failed deployment has done to a daemon: *failed*, *reverted* (failed and sent back),
    *unconfirmed* (on trial when a sibling failed) or *skipped* (not reached). The field is set by
    `rollout` and `recovery`. The daemon's next deployment, a reload or a `stop` clears it.
undone
    Sent back to `Replacement.previous` by `auto_revert`, with all its siblings. The field is set by
    `recovery`, and cleared with the daemon's entry in the plan.
rejected
    Kept off a shared socket after a failed health check in its trial. The field is set by
    `rejected.hold`.
inquiry, witness (`inquiries`)
    Another process on a rejected daemon's socket, the witness, checks its own health to detect an
    outage. The field is set with `rejected`, and cleared when the witness passes.
unproven (`Deployment.unproven`)
    On trial, failed or unconfirmed. A new rollout begins with these, so that a second bad release
    breaks no further replica.
successor (`Removal.successors`)
    A daemon that takes over the work of a removed one, which serves until the successor has passed
    its trial. For a smart daemon, the word also means a new main process.
substitute (`Removal.substitutes`)
    A new daemon that takes the place of a removed one in a `requires`.
heir (`Removal.heirs`)
    A daemon that starts in the place of a removed one, which serves until an heir could start.
covered (`rollout.is_covered`, `recovery.is_covered`)
    Another process does the daemon's work, or a recovery is under way, so its failure must not end
    the master.
settled, fit, at rest (`trials`)
    *Settled*: no stop or start is pending. *Fit*: settled, ready and healthy. *At rest*: settled
    and inactive.
sibling, node, cohort (`core.spec.index`)
    *Siblings* are the replicas of one set. A *node* is a daemon or set on which others can depend.
    A *cohort* is all daemons with the same dependencies, which are examined once for all of them.
connector (`config.daemon.networks`)
    The generated daemon net-NAME, which connects a private network to the host.
"""
