"""Runs the command in a process that begins with its modules loaded.

A new interpreter takes a third of a second to import them, and the tests run the command some hundred times.
A server that has them, but no thread and no connection, is forked instead.
"""

from __future__ import annotations

import multiprocessing
import os
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from subprocess import CompletedProcess, TimeoutExpired
from tempfile import TemporaryDirectory

from millpond.cli import COMMANDS, main

CONTEXT = multiprocessing.get_context("forkserver")
CONTEXT.set_forkserver_preload(
    [
        *(f"millpond.{name}" for name in ("cli.app", "client", "sync", "admin", "serde", "converter")),
        *(f"millpond._definitions.{name}" for name in ("planning", "exporting")),
        *(f"millpond.cli.commands.{name}" for name, command in COMMANDS.items() if command.extra == "cli"),
        __name__,
    ]
)
STREAMS = ("stdin", "stdout", "stderr")


def run(
    words: Sequence[str], stdin: bytes, environment: Mapping[str, str], timeout: float
) -> CompletedProcess[bytes]:
    """As `subprocess.run` of the command."""
    with TemporaryDirectory() as name:
        directory = Path(name)
        for stream in STREAMS:
            (directory / stream).write_bytes(stdin if stream == "stdin" else b"")
        process = CONTEXT.Process(target=_main, args=(directory, [*words], {**environment}, Path.cwd()))
        process.start()
        process.join(timeout)
        if process.exitcode is None:
            process.kill()
            raise TimeoutExpired([*words], timeout)
        out, err = ((directory / stream).read_bytes() for stream in STREAMS[1:])
        return CompletedProcess([*words], process.exitcode, out, err)


def _main(directory: Path, words: list[str], environment: dict[str, str], place: Path) -> None:
    for number, stream in enumerate(STREAMS):
        mode = "rb" if stream == "stdin" else "wb"
        with (directory / stream).open(mode) as file:
            os.dup2(file.fileno(), number)
        errors = "backslashreplace" if stream == "stderr" else "surrogateescape"
        text = open(number, mode[0], encoding="utf-8", errors=errors, closefd=False)  # noqa: SIM115 - to the end
        setattr(sys, stream, text)
    os.chdir(place)
    os.environ.clear()
    os.environ.update(environment)
    sys.argv = ["millpond", *words]
    sys.exit(main())
