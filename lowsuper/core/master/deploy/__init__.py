"""Deployments: how `apply` and a rolling restart replace daemons, and recover from a failure.

`plan` decides on a deployment, with `awaited`, `edits`, `retries` and `substitutes`. `apply` begins
it, `attempts` lets running oneshots finish, and `rollout` replaces the daemons in turn, some with
`overlap` or `pauses`. `trials` judges each new run, and `recovery`, `releases` and `rejected` deal
with one that has failed. The comment below follows a failed `apply` step by step.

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

# A failed apply, step by step. Two replicas of web and a worker require the oneshot migrate. A new
# file changes migrate and web, and the new web crashes after two seconds.
# tests/sim/rules/deployments.txt has this scenario.
#
# 1. `plan` makes the plan. With `auto_revert`, each replica's entry holds its previous settings.
# 2. `apply.begin` starts the new migrate. It puts both replicas into a rollout, and they are
#    pinned: one that crashed now would return with the old code. The worker is spared.
# 3. The migration succeeds, so the worker is no longer spared. `rollout.advance` gives web-1 its
#    turn: it loses its pin, restarts, and is on trial and thus unproven. web-2 must wait until
#    web-1 has passed and is fit.
# 4. web-1 crashes. `rollout.on_run_failed` ends the rollout, with the outcome failed for web-1 and
#    skipped for web-2, which has been serving all along.
# 5. `recovery.on_run_failed` marks both replicas as undone, pins web-1 again and restarts it with
#    its previous settings, on another trial. Its outcome becomes reverted, and `apply` fails. The
#    migration is not undone.
# 6. The pins, the outcomes and the two entries of the plan remain, so `status` and `diff` go on
#    showing the failure. The next `apply` begins with web-1. When it has succeeded, `Deployment` is
#    empty again.
