"""What the loops of `run` and `process` use of a `GroupConsumer`, which describes each member."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Protocol, TypeVar

from millpond._core.consumer.assignment import Assignment, InHand
from millpond._core.consumer.cursor import Cursor
from millpond._core.consumer.fetcher import Fetcher
from millpond._core.consumer.member import Member
from millpond._core.consumer.reader import RecordReader
from millpond._core.consumer.subscription import Offsets, Stop
from millpond._transport.connection.connection import Connection
from millpond._transport.consumer.binding import Binding
from millpond._transport.consumer.membership import Membership
from millpond._transport.consumer.reading_task import ReadingTask
from millpond.wire.errors import MillpondError
from millpond.wire.records.record import Record, TopicPartition

T = TypeVar("T")


class GroupReader(Protocol):
    _assignment: Assignment
    _binding: Binding
    _closed: bool
    _connection: Connection
    _end_run: Callable[[float | None], Awaitable[None]] | None
    _fetcher: Fetcher
    _group: str
    _is_run_stopping: Callable[[], bool] | None
    _member: Member
    _membership: Membership
    _now: Callable[[], float]
    _reading_task: ReadingTask
    _ready: asyncio.Event
    _record_reader: RecordReader[Any, Any]
    _stop: Stop | Offsets | None
    _trouble_timeout: float
    _until: int

    @property
    def assignment(self) -> list[TopicPartition]: ...
    @property
    def finished(self) -> bool: ...
    @property
    def paused(self) -> list[TopicPartition]: ...
    def pause(self, *partitions: TopicPartition) -> None: ...
    def resume(self, *partitions: TopicPartition) -> None: ...
    async def commit(self, *, timeout: float | None = None) -> None: ...
    async def _opened(self) -> object: ...
    def _apply_member_events(self) -> None: ...
    def _begin_loop(self) -> None: ...
    def _check(self) -> None: ...
    def _check_no_other_reader(self) -> None: ...
    def _failed_on(self, record: Record[Any, Any], error: Exception) -> None: ...
    async def _fetch_for_program(
        self, work: Callable[[], Awaitable[T]], what: InHand, *, is_for_run: bool
    ) -> T: ...
    def _interrupt(self) -> None: ...
    def _is_fenced(self) -> bool: ...
    def _log_commit_error(self, error: MillpondError | None) -> None: ...
    async def _poll_one_partition(
        self, size_from: Callable[[Record[Any, Any]], int]
    ) -> list[Record[Any, Any]]: ...
    def _put_back(self, finished_to: tuple[TopicPartition, int] | None = None) -> None: ...
    def _read_again(self, key: TopicPartition, offset: int) -> None: ...
    def _report_failure(self, cursor: Cursor, offset: int, error: Exception) -> None: ...
    async def _wait_for_more(self) -> bool: ...
