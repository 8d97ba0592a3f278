"""Reads the progress of queues for a backup (rule 60).

A queue's state may be too large to read while commits are held. So only its first part is read then, and the
broker keeps a copy of the *rest*, which is read afterwards.
"""

from __future__ import annotations

import asyncio
import base64
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from millpond._core.backoff import Deadline
from millpond._core.backup.snapshot import QueueProgress
from millpond._platform.background import Tasks
from millpond._transport.backup import calls
from millpond._transport.connection.connection import Connection
from millpond.wire import known_lines
from millpond.wire.errors import MillpondError
from millpond.wire.records.record import TopicPartition

PAUSE_SECONDS: Final = 2.0
"""The pause between two parts of a state, until `complete` is called. Reading slowly keeps the rest alive,
which a broker drops after ten seconds.
"""
PAUSED_MAX: Final = 100
"""With more unread rests than this, all are read without pauses, because a broker keeps only 256."""
SMALL_BYTES: Final = 256 << 10
"""The largest earlier state whose lines are named in the first call."""


class LettersOnTheirWay(NamedTuple):
    """The one batch of a state's dead letters that may have been produced, with their messages' offsets."""

    offsets: Sequence[int]
    producer_id: int
    sequence: int


def _lines_of(state: QueueProgress | None) -> Sequence[bytes]:
    if state is None:
        return ()
    return base64.b64decode(state.progress).split(b"\n")[: known_lines.LINES_MAX]


class QueueStates:
    """Owns the tasks that read the rests. `clear` has to be called at the end."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._tasks = Tasks("the backup")
        self._rests: dict[tuple[str, int, str], asyncio.Task[str | MillpondError]] = {}
        self._is_wanted = asyncio.Event()
        self.marks: list[calls.Mark] = []
        """The high watermarks of the logs when their states were begun, by which a later loss is found."""
        self.letters: dict[tuple[str, int, str], LettersOnTheirWay] = {}
        """By topic, partition and group, the dead letters that were on their way in those states."""

    async def begin(
        self, key: TopicPartition, group: str, deadline: Deadline, earlier: QueueProgress | None
    ) -> QueueProgress | None:
        """Read the first part of a group's state, which fixes the whole state as it is now. Pass the result
        to `complete`. Returns None if nothing was ever leased. Lines that `earlier` has are not sent again.
        """
        # A larger state is decoded only for its rest, since commits may be held now.
        is_small = earlier is not None and len(earlier.progress) <= SMALL_BYTES
        known = _lines_of(earlier) if is_small else ()
        digests = known_lines.digests_of(known)
        first = await calls.read_progress(self._connection, key, group, deadline, known_lines=digests)
        head = known_lines.expanded(first.progress, known)
        if not first.end:
            return None
        if first.HasField("leader_epoch"):
            self.marks.append(calls.Mark(key, first.high_watermark, first.leader_epoch))
        if first.HasField("letters"):
            letters = LettersOnTheirWay(
                first.letters.offsets, first.letters.producer_id, first.letters.sequence
            )
            self.letters[key.topic, key.partition, group] = letters
        if first.rest:
            reading = self._read_rest(key, group, [head], first.rest, earlier)
            self._rests[key.topic, key.partition, group] = self._tasks.start(reading, "backup-queue")
            if len(self._rests) > PAUSED_MAX:
                self._is_wanted.set()
        return QueueProgress(key.topic, key.partition, group, base64.b64encode(head).decode())

    async def _read_rest(
        self, key: TopicPartition, group: str, parts: list[bytes], rest: bytes, earlier: QueueProgress | None
    ) -> str | MillpondError:
        known: Sequence[bytes] = ()
        digests = b""
        while rest:
            with suppress(TimeoutError):
                async with asyncio.timeout(PAUSE_SECONDS):
                    await self._is_wanted.wait()
            if not known:
                known = _lines_of(earlier)
                digests = known_lines.digests_of(known)
            try:
                found = await calls.read_progress(
                    self._connection, key, group, None, rest=rest, known_lines=digests
                )
            except MillpondError as error:
                return error
            parts.append(known_lines.expanded(found.progress, known))
            rest = found.rest
        return base64.b64encode(b"\n".join(filter(None, parts))).decode()

    async def complete(self, begun: Iterable[QueueProgress]) -> tuple[QueueProgress, ...]:
        """Return these states with their rests. Raises as `read_progress`."""
        self._is_wanted.set()
        rests = {}
        for name, task in self._rests.items():
            if isinstance(found := await task, MillpondError):
                raise found
            rests[name] = found
        return tuple(each._replace(progress=rests.get(each[:3], each.progress)) for each in begun)

    async def clear(self) -> None:
        """Give up all states that were begun."""
        await self._tasks.stop()
        self._tasks = Tasks("the backup")
        self._rests = {}
        self._is_wanted.clear()
        self.marks = []
        self.letters = {}
