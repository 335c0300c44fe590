"""`check` accepts a file exactly if a start reports no error, and `diff` predicts `apply`."""

from __future__ import annotations

import re

from tests.integration.comparisons.configurations import Configuration, Generator, render
from tests.integration.comparisons.sandbox import BUSY_PORT, call_in_sandbox
from tests.integration.comparisons.seeds import play_rounds
from tests.integration.comparisons.sites import Site, describe_round, is_refused
from tests.support.masters import needs_root

PREDICTED = ("added", "removed", "changed", "master", "values", "plan")


def check_and_start(config: Configuration) -> None:
    site = Site(config)
    verdict = site.run("check")
    has_started = site.start()
    details = describe_round(config, details=f"{verdict.get('problems')}\n{site.log}")
    if verdict["exit"] == 0:
        # What `check` cannot be sure of is a warning. It leaves ports to the running master.
        doubts = [x for x in verdict["problems"] if not re.search("no effect|uWSGI", x["reason"])]
        assert has_started or doubts or str(BUSY_PORT) in render(config), details
    elif has_started:
        unstarted = {each["name"] for each in site.status()["daemons"] if not each["run"]}
        errors = [each for each in verdict["problems"] if each["severity"] == "error"]
        unconfirmed = [each for each in errors if each["daemon"] not in unstarted]
        site.run("shutdown")  # which runs the remaining hooks
        # A start survives some errors, such as that of a pidfile, but it must report them.
        assert all(each["value"] in site.log for each in unconfirmed), details


def list_pids(site: Site) -> dict[str, int]:
    return {each["name"]: each["pid"] for each in site.status()["daemons"] if each["pid"]}


def diff_and_apply(old: Configuration, new: Configuration) -> None:
    site = Site(old)
    if not site.start():
        return
    before = list_pids(site)
    site.write(new)
    prediction = site.run("diff")
    response = site.run("apply")
    details = describe_round(old, new, details=f"{prediction}\n{response}")
    predicted = prediction.get("changes")
    is_refusal_predicted = predicted is None or bool(predicted.get("problems"))
    assert is_refusal_predicted == is_refused(response), details
    if is_refusal_predicted:
        assert list_pids(site) == before, details
        return
    if response["exit"] != 0:
        return  # a daemon that interrupts nothing may fail, and then no changes are listed
    for field in PREDICTED:
        assert predicted.get(field) == response["changes"].get(field), details
    if not site.has_failures():
        site.observe()
        after = list_pids(site)
        kept = {name for name, pid in before.items() if after.get(name) == pid}
        plan = predicted.get("plan", {}).get("daemons", {})
        replaced = {name for name, each in plan.items() if each["method"] != "in-place"}
        assert kept == before.keys() - replaced - set(predicted["removed"]), details


def play(seed: int) -> None:
    generator = Generator(seed)
    old = generator.draw()
    new = generator.edit(old)
    if generator.random.random() < 0.6:
        new = generator.add_mistake(new)
    call_in_sandbox(check_and_start, new)
    call_in_sandbox(diff_and_apply, old, new)


@needs_root
def test_check_and_diff_predict_the_master():
    play_rounds(play)
