"""`lowsuper status` and `lowsuper list`: show the daemons of all matching masters."""

from __future__ import annotations

from lowsuper.ctl import screen
from lowsuper.ctl.output import judge, put_json, render_status
from lowsuper.ctl.verbs import complain, exit_code

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    from lowsuper.client import ClientError, Daemon
    from lowsuper.ctl.procs import Memory
    from lowsuper.ctl.verbs import Call


def status(call: Call) -> int:
    """Print each master's status table. With names, the exit code reflects their state."""
    import gc

    gc.disable()  # a collection would scan thousands of live objects and free nothing
    if call.has("watch"):
        from lowsuper.ctl.watch import watch

        return watch(call)
    found, code = ask_each(call)
    daemons: list[Daemon] = []
    for number, (head, answer, memory) in enumerate(found):
        text, some = render_status(call, answer, memory)
        daemons += some
        if len(found) > 1 and not call.has("json"):
            text = "\n" * (number > 0) + f"{head}\n{text}"
        if not call.has("quiet"):
            screen.write(text)
    return code or (judge(daemons) if call.names else 0)


def ask_each(call: Call) -> tuple[list[tuple[str, dict[str, Any], Memory]], int]:
    """Request the daemon status from every matching master, and report failed requests.

    Returns:
        A (heading, response, memory reader) tuple for each master that responded, and the exit code
        for the first failure, or 0.

    Raises:
        ClientError: All requests failed.
    """
    from lowsuper.client import ClientError, which
    from lowsuper.ctl.procs import Memory

    masters = which.find_masters(call.options.get("instance"))
    found: list[tuple[str, dict[str, Any], Memory]] = []
    problems: list[ClientError] = []
    for each in masters:
        try:
            with which.connect_instance(each, call.last) as master:
                answer = master.request("status", names=call.names or None)
                instance = answer.get("instance")
                memory = Memory(is_seen=master.sees(instance), jail=master.find_jail(instance))
        except ClientError as error:
            problems.append(error)
        else:
            found.append((f"{each.name}  {each.file}".rstrip(), answer, memory))
    if not found:
        raise problems[0]
    # With several masters, it is normal that some lack the daemon or deny access.
    problems = [each for each in problems if each.code not in ("unknown-name", "not-permitted")]
    for problem in problems:
        complain(problem.message)
    return found, exit_code(call, problems[0]) if problems else 0


def names(call: Call) -> int:
    """Print the daemon names, one per line."""
    answers, code = ask_each(call)
    found = [fields["name"] for _, answer, _ in answers for fields in answer["daemons"]]
    if call.has("json"):
        put_json({"names": found})
    else:
        screen.write("".join(f"{screen.clean(name)}\n" for name in found))
    return code
