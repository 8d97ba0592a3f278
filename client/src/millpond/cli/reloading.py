"""Runs a command in a child process, and starts it again when a Python file changes.

The files are polled, which works on every system and in mounted directories of containers.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NoReturn

from millpond.cli import Terminated
from millpond.cli.output import say

POLL_SECONDS: Final = 0.3
END_SECONDS: Final = 10.0
"""How long a child may take to end after its grace period. Then it is killed."""
_CHILD: Final = "_MILLPOND_RELOADED"
"""Set in the environment of the child, which has the same arguments as its parent."""


def is_child() -> bool:
    """Whether this process was started by `supervise`."""
    return _CHILD in os.environ


def supervise(words: Sequence[str], grace_s: float) -> NoReturn:
    """Run `millpond WORDS` until Ctrl-C or SIGTERM, and again after each change below the current directory.
    A child that ends by itself, as after a syntax error, is started at the next change.
    """

    def terminate(_number: int, _frame: object) -> None:
        raise Terminated

    signal.signal(signal.SIGTERM, terminate)
    # Write no bytecode: Python would use a stale one for a file that was saved twice within a second, with
    # the same size.
    environment = {**os.environ, _CHILD: "1", "PYTHONDONTWRITEBYTECODE": "1"}
    while True:
        before = _modified_times()
        child = subprocess.Popen([sys.executable, "-m", "millpond", *words], env=environment)  # noqa: S603 - this very command
        try:
            say(f"{_wait_for_change(before, child)} has changed; starting again")
        finally:
            _end(child, grace_s + END_SECONDS)


def _wait_for_change(before: dict[str, int], child: subprocess.Popen[bytes]) -> str:
    while (now := _modified_times()) == before:
        if child.returncode is None and child.poll() is not None:
            say(f"the worker has ended with status {child.returncode}; waiting for a file to change")
        time.sleep(POLL_SECONDS)
    return min(path for path, _ in now.items() ^ before.items())


def _end(child: subprocess.Popen[bytes], seconds: float) -> None:
    try:
        child.terminate()
        with suppress(subprocess.TimeoutExpired):
            child.wait(seconds)
    finally:  # also after a second Ctrl-C
        child.kill()
        child.wait()


def _modified_times() -> dict[str, int]:
    """Return when each Python file was changed, leaving out hidden directories and installed packages."""
    found = {}
    for directory, others, names in os.walk("."):
        is_installed = "pyvenv.cfg" in names or "conda-meta" in others
        others[:] = (
            [] if is_installed else [each for each in others if each[0] != "." and each != "node_modules"]
        )
        for path in (Path(directory, name) for name in names if name.endswith(".py")):
            with suppress(OSError):  # an editor is replacing it
                found[str(path)] = path.stat().st_mtime_ns
    return found
