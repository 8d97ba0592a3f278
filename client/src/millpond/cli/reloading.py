"""Runs a command in a child process, and starts it again when a Python file changes."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NoReturn

from millpond.cli import Terminated
from millpond.cli.output import say

POLL_MS: Final = 300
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
    interrupt = KeyboardInterrupt

    def terminate(_number: int, _frame: object) -> None:
        nonlocal interrupt
        interrupt = Terminated
        raise Terminated

    signal.signal(signal.SIGTERM, terminate)
    # Write no bytecode: Python would use a stale one for a file that was saved twice within a second, with
    # the same size.
    environment = {**os.environ, _CHILD: "1", "PYTHONDONTWRITEBYTECODE": "1"}
    from watchfiles import PythonFilter, watch  # noqa: PLC0415 - only `--reload` pays for it

    # It begins to watch at its first timeout, and then misses no change.
    changes = watch(
        ".",
        watch_filter=PythonFilter(),
        rust_timeout=POLL_MS,
        yield_on_timeout=True,
        ignore_permission_denied=True,
    )
    next(changes)
    while True:
        child = subprocess.Popen([sys.executable, "-m", "millpond", *words], env=environment)  # noqa: S603 - this very command
        try:
            while not (changed := next(changes)):
                if child.returncode is None and child.poll() is not None:
                    say(f"the worker has ended with status {child.returncode}; waiting for a file to change")
            say(f"{os.path.relpath(min(path for _, path in changed))} has changed; starting again")
        except KeyboardInterrupt:  # watchfiles raises this for any signal
            raise interrupt from None
        finally:
            _end(child, grace_s + END_SECONDS)


def _end(child: subprocess.Popen[bytes], seconds: float) -> None:
    try:
        child.terminate()
        with suppress(subprocess.TimeoutExpired):
            child.wait(seconds)
    finally:  # also after a second Ctrl-C
        child.kill()
        child.wait()
