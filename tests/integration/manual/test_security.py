"""The page "Security": its commands run as they stand there, one after the other, in one shell."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

from millpond._local.ports import is_taken

PAGE = Path(__file__).parents[3] / "docs/operate/security.md"
COMMANDS = re.findall(r"^```sh\n(.*?)^```$", PAGE.read_text(), re.MULTILINE | re.DOTALL)
PORTS = re.compile(r"127\.0\.0\.1:7(?=\d70|\d71|\d72|\$)")
"""The first digit of every port of the page."""
READY = "until [ -s data-1/admin-token ] && grep -q ready broker-*.ready; do sleep 0.1; done\n"
"""What a reader takes for the next step is longer than brokers take to start."""
SECONDS_MAX = 300
"""For some thirty commands that hang; they take half a minute."""


def free_prefix() -> str:
    """Digits for the first one of the ports, so that they are free."""
    for prefix in map(str, range(15, 32)):
        ports = (f"127.0.0.1:{prefix}{broker}7{last}" for broker in (1, 2, 3) for last in (0, 1, 2))
        if not any(map(is_taken, ports)):
            return prefix
    raise AssertionError("no free ports")


def test_the_commands_of_the_page_secure_a_cluster(tmp_path: Path) -> None:
    brokers = next(at for at, block in enumerate(COMMANDS) if "millpond broker" in block)
    blocks = [*COMMANDS[: brokers + 1], READY, *COMMANDS[brokers + 1 :]]
    script = PORTS.sub(f"127.0.0.1:{free_prefix()}", "".join(blocks))
    environment = {name: text for name, text in os.environ.items() if not name.startswith("MILLPOND_")}
    environment["PATH"] = f"{Path(sys.executable).parent}:{environment['PATH']}"
    with subprocess.Popen(
        ["bash", "-e"],
        cwd=tmp_path,
        env=environment,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        process_group=0,
    ) as shell:
        try:
            told, _ = shell.communicate(script, timeout=SECONDS_MAX)
        finally:
            os.killpg(shell.pid, signal.SIGKILL)  # the shell, and the brokers that it has started
    logs = "\n".join(path.read_text()[-2000:] for path in tmp_path.glob("*.log"))
    assert shell.returncode == 0, told + logs
    assert "\nhello\n" in told
    assert "\nan order of acme-shop\n" in told, "the auditor reads it"
    assert "'auditor' may not write topic:acme.orders" in told
    assert told.count("not mine") == 0
    assert "\nas it should be\n" in told
    assert "\nmpt_" in told, "the token of a program"
    assert "not_protected" not in logs
