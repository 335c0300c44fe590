"""`lowsuper status` and `lowsuper list`: show the daemons of all matching masters.

Without a terminal, `--watch` prints each changed table.
"""

from __future__ import annotations

import gc

from lowsuper.client import ClientError, discovery
from lowsuper.commands import screen
from lowsuper.commands.devices import request_status, select_devices
from lowsuper.commands.output import (
    add_old_instances,
    prefer_old_instances,
    print_json,
    render_status,
    report_omitted_masters,
    report_problems,
    status_exit_code,
)
from lowsuper.commands.procs import MemoryUsageReader
from lowsuper.commands.subcommands import STATUS_NOT_RUNNING
lazy from lowsuper.client import Client, Daemon
lazy from lowsuper.commands.subcommands import Invocation
lazy from lowsuper.commands.watch import watch
lazy from lowsuper.control.responses import StatusResponse


def status(call: Invocation) -> int:
    """Print each master's status table. With names, the exit code reflects their state."""
    gc.disable()  # a collection would scan thousands of live objects and free nothing
    if call.has("watch"):
        return watch(call)
    results, code = query_masters(call, notes_substitute=True)
    daemons: list[Daemon] = []
    for number, (heading, response, memory) in enumerate(results):
        text, listed = render_status(call, response, memory)
        daemons += prefer_old_instances(listed).values() if call.names else ()
        if not all(each["available"] for each in select_devices(response, call.names)):
            code = code or STATUS_NOT_RUNNING
        if len(results) > 1 and not call.has("json"):
            text = f"{heading}\n{text}"
            if number > 0:
                text = f"\n{text}"
        if not call.has("quiet"):
            screen.write(text)
        if not (call.has("quiet") or call.has("json")):
            report_problems(response)
    return code or status_exit_code(daemons)


def query_masters(
    call: Invocation, *, notes_substitute: bool = False
) -> tuple[list[tuple[str, StatusResponse, MemoryUsageReader]], int]:
    """Request the daemon status from every matching master, and report failed requests.

    Returns:
        A (heading, response, memory reader) tuple for each master that responded, and the exit code
        for the first failure, or 0.

    Raises:
        ClientError: All requests failed.
    """
    masters = discovery.find_masters(call.options.get("instance"), call.names)
    results: list[tuple[str, StatusResponse, MemoryUsageReader]] = []
    clients: list[Client] = []
    problems: list[ClientError] = []
    for each in masters:
        try:
            with discovery.connect_instance(each, call.response_deadline) as master:
                response = request_status(master, call.names)
                if call.names:
                    add_old_instances(master, response["daemons"])
                instance = response.get("instance")
                memory = MemoryUsageReader(
                    pids_visible=master.sees(instance), jail=master.find_jail(instance)
                )
        except ClientError as error:
            problems.append(error)
        else:
            results.append((f"{each.name}  {each.file}".rstrip(), response, memory))
            clients.append(master)
    if not results:
        raise problems[0]
    if notes_substitute and len(clients) == 1:  # several tables have headings with their files
        call.note_substitute(clients[0])
    return results, report_omitted_masters(call, problems)


def names(call: Invocation) -> int:
    """Print the daemon names, one per line."""
    responses, code = query_masters(call)
    results = [fields["name"] for _, response, _ in responses for fields in response["daemons"]]
    if call.has("json"):
        print_json({"names": results})
    else:
        screen.write("".join(f"{screen.escape(name)}\n" for name in results))
    return code
