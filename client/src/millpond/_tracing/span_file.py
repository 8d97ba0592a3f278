"""Writes spans to a file or to standard output as JSON, one per line. A full file is rotated.

Several processes can write the same file.
"""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from pathlib import Path

from millpond._core.tracing import Span
from millpond._platform import system


def _line_of(span: Span) -> str:
    return f"{json.dumps(span.as_dict())}\n"


def print_spans(spans: Sequence[Span]) -> None:
    """Print spans. Each is one write, so that processes that share a pipe do not tear each other's lines."""
    for span in spans:
        print(_line_of(span), end="", flush=True)  # noqa: T201 - the caller has asked for it


class SpanFile:
    """A rotating span file: `path` is the newest, `path.1` the one before, up to `files` in all."""

    def __init__(self, path: str | os.PathLike[str], bytes_max: int, files: int) -> None:
        self._path = Path(path)
        self._bytes_max = bytes_max
        self._files = files

    def write(self, spans: Sequence[Span]) -> None:
        """Append spans, rotating the file first if they do not fit. Raises OSError."""
        data = "".join(map(_line_of, spans)).encode()
        while True:
            descriptor = system.open_to_append(self._path)
            try:
                system.lock(descriptor, waits=True)
                found = os.fstat(descriptor)
                if not self._is_current(found):
                    continue  # another process has renamed it meanwhile
                if found.st_size and found.st_size + len(data) > self._bytes_max:
                    self._rotate()
                    continue
                left = memoryview(data)
                while left:
                    left = left[os.write(descriptor, left) :]
                return
            finally:
                system.unlock_and_close(descriptor)

    def _is_current(self, found: os.stat_result) -> bool:
        try:
            return os.path.samestat(found, self._path.stat())
        except FileNotFoundError:
            return False

    def _rotate(self) -> None:
        names = [self._path, *(self._path.with_name(f"{self._path.name}.{n}") for n in range(1, self._files))]
        if len(names) == 1:
            self._path.unlink()
        for older, newer in zip(names[:0:-1], names[-2::-1], strict=True):
            if newer.exists():
                newer.replace(older)
