"""Deployments: how `apply` and a rolling restart replace daemons, and recover from a failure.

`plan` decides on a deployment, with `retries` and `substitutes`. `apply` begins it, and `rollout`
replaces the daemons in turn, some of them with `overlap`. `trials` judges each new run, and
`recovery` and `rejected` deal with one that has failed.
"""
