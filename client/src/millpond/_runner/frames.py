"""The messages between a worker and a process of its pool: pickled tuples with a length prefix.

To the process: its setup, ("job", number, pickled message), ("cancel", number), ("answer", number, error or
None), and ("ping",). From it: ("ready",), ("unable", traceback), ("pong",), and about the job with a number:
"settle", "park", "failed", "ended", "note", and the questions "reply" and "durable".
"""

from __future__ import annotations

import pickle
import struct
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from millpond._core.receipts import Receipt

_LENGTH: Final = struct.Struct(">Q")
READ_BYTES: Final = 1 << 18


class Setup(NamedTuple):
    """What a process needs before its first job."""

    main: dict[str, Any]
    """How `multiprocessing` finds the program's main module."""
    functions: bytes
    """Pickled: the handler, its hooks, and `on_start`."""
    concurrency: int
    limit_s: float | None
    has_requests: bool
    tells_memory: bool


class LeaseFacts(NamedTuple):
    """What a process knows of a message's lease, which the worker holds."""

    failures: int
    is_last: bool
    is_redriven: bool
    may_have_run: bool
    receipt: Receipt | None
    slots: list[int | str | None]
    """`Holder.slot_key` without a rate and with one, or the reason of its refusal."""


def frame(*items: object) -> bytes:
    """Pickle the items as one message with a length prefix."""
    data = pickle.dumps(items, pickle.HIGHEST_PROTOCOL)
    return _LENGTH.pack(len(data)) + data


class Frames:
    """Splits received bytes into messages."""

    def __init__(self) -> None:
        self._data = bytearray()

    def add(self, data: bytes) -> Iterator[tuple[Any, ...]]:
        """Add received bytes, and yield the messages that they complete."""
        self._data += data
        while len(self._data) >= _LENGTH.size:
            end = _LENGTH.size + _LENGTH.unpack_from(self._data)[0]
            if len(self._data) < end:
                return
            pickled = self._data[_LENGTH.size : end]
            del self._data[:end]
            yield pickle.loads(pickled)  # noqa: S301 - from our own parent or child
