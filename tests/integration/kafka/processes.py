"""Clients of Kafka in processes of their own, which tests kill."""

from __future__ import annotations

import subprocess
import sys
import threading
from pathlib import Path

WITHIN_SECONDS = 90


class Client:
    """A program of this directory. It ends with its standard input."""

    def __init__(self, program: str, *arguments: str) -> None:
        self.process = subprocess.Popen(
            (sys.executable, Path(__file__).with_name(program), *arguments),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self.lines: list[str] = []
        """What it has said so far."""
        self._reading = threading.Thread(target=self._read)
        self._reading.start()

    def _read(self) -> None:
        assert self.process.stdout is not None
        self.lines.extend(self.process.stdout)  # one by one, as they come
        self.process.stdout.close()

    def kill(self) -> None:
        """End it without a chance to say good-bye."""
        self.process.kill()
        self.end()

    def end(self) -> None:
        """Let it finish."""
        assert self.process.stdin is not None
        self.process.stdin.close()
        self.process.wait(WITHIN_SECONDS)
        self._reading.join()
