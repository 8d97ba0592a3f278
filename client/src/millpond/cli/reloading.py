"""Runs a command in a child process, and starts it again when a Python file changes."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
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
    from watchfiles import watch  # noqa: PLC0415 - only `--reload` pays for it

    # With a filter of its own, it would yield nothing for as long as a log or a data file keeps changing.
    events = watch(
        ".", watch_filter=None, rust_timeout=POLL_MS, yield_on_timeout=True, ignore_permission_denied=True
    )
    changes = (set(filter(_is_source, (os.path.relpath(path) for _, path in each))) for each in events)
    next(changes)  # it begins to watch here, and then misses no change
    while True:
        child = subprocess.Popen([sys.executable, "-m", "millpond", *words], env=environment)  # noqa: S603 - this very command
        try:
            while not (changed := next(changes)):
                if child.returncode is None and child.poll() is not None:
                    say(f"the worker has ended with status {child.returncode}; waiting for a file to change")
            say(f"{min(changed)} has changed; starting again")
        except KeyboardInterrupt:  # watchfiles raises this for any signal
            raise interrupt from None
        finally:
            _end(child, grace_s + END_SECONDS)


def _is_source(path: str) -> bool:
    """Whether a relative path is a Python file that is neither hidden nor part of an installed package."""
    return path.endswith(".py") and not any(
        part.startswith(".") or part in ("site-packages", "node_modules") for part in Path(path).parts
    )


def _end(child: subprocess.Popen[bytes], seconds: float) -> None:
    try:
        child.terminate()
        with suppress(subprocess.TimeoutExpired):
            child.wait(seconds)
    finally:  # also after a second Ctrl-C
        child.kill()
        child.wait()
