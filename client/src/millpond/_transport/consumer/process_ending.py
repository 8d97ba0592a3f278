"""Lets `process` commit the records before the one for which its handler has raised.

The abort has taken the consumer back. It reads those records again, while its other partitions are paused.
"""

from __future__ import annotations

import math
import sys
from contextlib import suppress
from typing import Any, Final

from millpond._runner.waiting import Wait
from millpond._transport.consumer.group_reader import GroupReader
from millpond.wire.errors import ClientClosed
from millpond.wire.records.record import Record, TopicPartition

ENDING_SECONDS: Final = 30.0
"""How long to wait for those records. Then the error is raised, and the next reader gets them."""


class Ending:
    """The end of one call of `process`. Until `begin`, it sets no limit."""

    def __init__(self, consumer: GroupReader, wait: Wait) -> None:
        self.error: Exception | None = None
        self.left = sys.maxsize
        """How many records may still be handled."""
        self._consumer = consumer
        self._wait = wait
        self._key: TopicPartition | None = None
        self._paused: list[TopicPartition] = []
        self._until = math.inf

    async def begin(self, records: list[Record[Any, Any]], error: Exception) -> None:
        """The handler has raised for the last of these records. A second error ends the call immediately."""
        *earlier, failed = records
        consumer, key = self._consumer, TopicPartition(failed.topic, failed.partition)
        self.left = sum((it.topic, it.partition) == key for it in earlier) if self.error is None else 0
        self.error, self._key = error, key

        async def report_and_pause() -> None:
            consumer._failed_on(failed, error)  # noqa: SLF001 - it is not for programs
            self._until = consumer._now() + ENDING_SECONDS  # noqa: SLF001 - likewise
            if self.left and (others := sorted({*consumer.assignment} - {key, *consumer.paused})):
                consumer.pause(*others)
                self._paused = others

        with suppress(ClientClosed):
            await self._wait(report_and_pause)

    def committed(self, records: int) -> None:
        if self.error is not None:
            self.left -= records

    async def has_records(self) -> bool:
        """Whether to poll again."""

        async def is_due() -> bool:
            return self._key in self._consumer.assignment and self._consumer._now() < self._until  # noqa: SLF001 - as above

        return self.error is None or (self.left > 0 and await self._wait(is_due))

    async def close(self) -> None:
        async def resume() -> None:
            self._consumer.resume(*self._paused)

        if self._paused:
            with suppress(ClientClosed):
                await self._wait(resume)
