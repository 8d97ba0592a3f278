"""The command as people run it: a process with its standard streams."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import urllib.error
import urllib.request
import uuid
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from subprocess import PIPE
from typing import Any

import millpond.sync

COMMAND = (sys.executable, "-m", "millpond")
DEADLINE_SECONDS = 60


def run_command(
    words: Sequence[str], environment: Mapping[str, str], stdin: bytes = b""
) -> subprocess.CompletedProcess[bytes]:
    """Run the command to its end, and return its status and output."""
    return subprocess.run(
        [*COMMAND, *words],
        input=stdin,
        env=environment,
        capture_output=True,
        timeout=DEADLINE_SECONDS,
        check=False,
    )


@dataclass(frozen=True)
class Cli:
    """Runs the command against one cluster, named in the environment."""

    bootstrap: str
    command: tuple[str, ...] = COMMAND

    @property
    def environment(self) -> dict[str, str]:
        return {**os.environ, "MILLPOND_BOOTSTRAP": self.bootstrap, "COLUMNS": "100"}

    def run(self, *words: str, stdin: bytes = b"", status: int = 0) -> subprocess.CompletedProcess[bytes]:
        """To its end, which is to be that status; and what it printed."""
        done = run_command(words, self.environment, stdin)
        assert done.returncode == status, (done.returncode, done.stdout[-2000:], done.stderr[-2000:])
        assert b"Traceback" not in done.stderr
        return done

    def text(self, *words: str) -> str:
        """What it printed; nothing was said on stderr."""
        done = self.run(*words)
        assert done.stderr == b""
        return done.stdout.decode()

    def json(self, *words: str) -> list[dict[str, Any]]:
        """The objects it printed with -o json, one a line."""
        return [json.loads(line) for line in self.text(*words, "-o", "json").splitlines()]

    def refusal(self, *words: str, stdin: bytes = b"", status: int = 1) -> str:
        """The one line with which it failed."""
        done = self.run(*words, stdin=stdin, status=status)
        assert done.stdout == b""
        assert done.stderr.count(b"\n") == 1, done.stderr
        return done.stderr.decode().rstrip()

    def start(
        self, *words: str, stdin: int = PIPE, stdout: int = PIPE, directory: Path | None = None
    ) -> subprocess.Popen[bytes]:
        """A process with pipes, to be used as a context manager."""
        return subprocess.Popen(
            [*COMMAND, *words],
            env=self.environment,
            stdin=stdin,
            stdout=stdout,
            stderr=PIPE,
            cwd=directory,
        )

    def topic(self, *, partitions: int = 1, **config: object) -> str:
        """A new topic, made without the command."""
        name = f"t-{uuid.uuid4().hex[:12]}"
        with millpond.sync.connect(self.bootstrap) as client:
            client.admin.create_topic(name, partitions=partitions, config=config)
        return name


def health_of(working: Any) -> tuple[int, dict[str, object]]:
    """What the command answers where it says that it does."""
    if not hasattr(working, "address"):
        while b"answering at " not in (line := working.stderr.readline()):
            assert line, "it has ended"
        working.address = line.split()[-1].decode()
    try:
        with urllib.request.urlopen(working.address, timeout=10) as answer:
            return answer.status, json.load(answer)
    except urllib.error.HTTPError as error:
        return error.code, json.load(error)
