"""Start a master from the shell of the fixture `bash`."""

from __future__ import annotations

from tests.support.guides import Step

HEADER = "[lowsuper]\nedition = 2\n"
SLEEP = "[daemon:a]\ncommand = sleep 1000\n"


def start_master(bash, text, prefix=""):
    bash.run(f"cd /run; cat >app.ini <<'END'\n{HEADER}{text}END\n{prefix} lowsuper app.ini 2>log &")
    bash.check(Step("cat log; grep -q ready: log", "...", retry=True))
