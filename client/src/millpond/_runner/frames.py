"""The messages between a worker (`pool.py`) and a process of its pool (`child.py`).

Each is a pickled tuple with a length prefix. `number` identifies a job. To the process:

    (setup,)                          the first message
    ("job", number, pickled message)
    ("cancel", number)
    ("ping", number)                  is the process blocked?
    ("answer", question, error)       to "reply" or "durable"; the error is None after success

From the process:

    ("ready", is_async)               it has started
    ("unable", traceback)             it cannot start, or cannot continue
    ("settle", number, verdict, delay, reason)
    ("park", number, limit)           the message has to wait for a slot
    ("ended", number, memory_bytes)   the handler has returned or raised
    ("failed", message id, attempt, described error)    for the log
    ("note", number, *items)          for `Work.on_note`
    ("pong", number)
    ("reply", question, number, value, reason)          send this reply to the requester
    ("durable", question, number)     answer once the job's outcome is durable
"""

from __future__ import annotations

import pickle
import struct
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from millpond._core.receipts import Receipt

_LENGTH: Final = struct.Struct(">Q")
READ_BYTES: Final = 1 << 18
"""The most that either end reads from the socket at once."""


class Setup(NamedTuple):
    """What a process needs before its first job."""

    main: dict[str, Any]
    """How `multiprocessing` finds the program's main module."""
    functions: bytes
    """Pickled: the handler, its hooks, and `on_start`."""
    concurrency: int
    """How many jobs this one process runs at a time."""
    limit_s: float | None
    has_requests: bool
    """Whether messages may be requests, whose replies the worker sends."""
    tells_memory: bool
    """Whether the process reports its size after each job."""


class LeaseFacts(NamedTuple):
    """What a process knows of a message's lease, which the worker holds."""

    failures: int
    is_last: bool
    is_redriven: bool
    may_have_run: bool
    receipt: Receipt | None
    slot: int | None
    """What `Holder.slot_key` returns."""
    held_until: float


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
