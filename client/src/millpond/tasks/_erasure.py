"""Erases jobs from a cluster (rule J29). `App.erase` and `TaskAdmin.erase` import it, since it loads gRPC."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from functools import partial
from typing import Final

from millpond._core.backoff import Deadline
from millpond._core.queue_topics import dead_letters
from millpond._transport.admin.erasures import is_incomplete
from millpond.admin._erasures import Begun, Erasure
from millpond.tasks._rules.erasing import JobErasure, erase_jobs, find_jobs
from millpond.tasks._rules.erasure_search import Found, Search, Wanted
from millpond.tasks._rules.jobs import Jobs
from millpond.tasks.backends.cluster import PAGE_MESSAGES, ClusterPort
from millpond.tasks.context import running
from millpond.wire.durations import Duration
from millpond.wire.errors import ErasureIncomplete, InvalidConfig, InvalidRequest
from millpond.wire.records.record import Record, TopicPartition

NAMED_MAX: Final = 20
"""How many obstacles a progress report or an error names."""
REPORTED_RECORDS: Final = 1000
"""After how many records a search reports its progress, and checks the time."""
PAUSE_SECONDS: Final = (0.1, 5.0)
"""The first and the longest pause while jobs are unfinished."""

Progress = Callable[[Erasure], object]
_Stored = Record[bytes | None, bytes | None]


async def erase(
    jobs: Jobs,
    ids: Collection[str],
    *,
    field: str | Collection[str] | None,
    dry_run: bool,
    progress: Progress | None,
    timeout: Duration,
) -> JobErasure:
    """As `App.erase`."""
    if not isinstance(port := jobs.port, ClusterPort):
        raise InvalidRequest(
            reason="only an app on a cluster can erase jobs, not one in a directory or in memory"
        )
    fields = [field] if isinstance(field, str) else list(field or ())
    by_name: dict[str, list[str]] = {}
    for each in fields:
        name, _, value = each.partition("=") if isinstance(each, str) else ("", "", "")
        if not (name.strip() and value.strip()):  # a bare name would match everyone
            raise InvalidConfig(key="field", reason=f"must be NAME=VALUE, not {each!r}")
        by_name.setdefault(name.strip(), []).append(each)
    if isinstance(ids, str) or not (ids or fields):
        raise InvalidConfig(key="ids", reason="give a list of job IDs, or a field")
    own = running.get()
    own_task, own_id = (own.task, own.id) if own and own._app.name == port.app else ("", "")  # noqa: SLF001 - it is not for programs
    await port.client.admin.describe_topic(port.state_topic)
    deadline = port.client.connection.deadline(timeout)
    asked: dict[str, str] = {}
    schedules: set[str] = set()
    matched: set[str] = set()
    searched: list[tuple[_ClusterLogs, Found]] = []
    for of_name in list(by_name.values()) or [[]]:  # one name decides which jobs are other customers'
        search, logs = Search(Wanted(ids, of_name, own_task)), _ClusterLogs(port, progress, deadline)
        if dry_run:
            found = await find_jobs(search, logs)
        else:
            found = await erase_jobs(jobs, search, logs, await port.owners(), own_id)
        searched.append((logs, found))
        asked |= found.asked
        schedules |= search.schedules.keys()
        matched |= search.wanted.matched
    # All names have begun by now, so the brokers finish them even if this wait fails.
    erasures = [await (logs.count(found) if dry_run else logs.finish()) for logs, found in searched]
    return JobErasure(
        jobs=tuple(sorted(asked)),
        tasks=dict(Counter(asked.values())),
        schedules=tuple(sorted(schedules)),
        records=sum(it.records for it in erasures),
        rewritten_bytes=sum(it.rewritten_bytes for it in erasures),
        unmatched=tuple(it for it in dict.fromkeys([*ids, *fields]) if it not in matched),
    )


class _ClusterLogs:
    """The topics of an app. Implements `Logs`."""

    def __init__(self, port: ClusterPort, progress: Progress | None, deadline: Deadline) -> None:
        self._port = port
        self._admin = port.client.admin
        self._connection = port.client.connection
        self._progress = progress
        self._deadline = deadline
        self._pause_s, _ = PAUSE_SECONDS
        self._read_count = 0
        self._read_to: dict[str, dict[tuple[str, int], int]] = {}
        self._begun: list[Begun] = []

    def _report(self, obstacles: Collection[str]) -> None:
        """Tell the caller what remains. Raises ErasureIncomplete if the time is up."""
        remaining = sorted(obstacles)[:NAMED_MAX]
        if len(obstacles) > NAMED_MAX:
            remaining.append(f"{len(obstacles) - NAMED_MAX:,} more jobs")
        if self._connection.left_s(self._deadline) <= 0:
            raise ErasureIncomplete(remaining=f"it still waits for {'; '.join(remaining)}. Repeat it later")
        if self._progress is not None:
            self._progress(Erasure(remaining=tuple(remaining)))

    async def wait(self, obstacles: Collection[str]) -> None:
        self._report(obstacles)
        await asyncio.sleep(min(self._pause_s, self._connection.left_s(self._deadline)))
        self._pause_s = min(1.5 * self._pause_s, PAUSE_SECONDS[1])

    async def read(self, search: Search) -> None:
        """Follow the way of a message, so that none is missed while it moves."""
        for lane in await self._port.lanes():
            topic = self._port.topic_of(lane)
            cursor = None
            while True:
                page = await self._admin.scan_scheduled(topic, after=cursor, each=PAGE_MESSAGES, values=True)
                for message in page.items:
                    search.see_message(lane, message.key, message.value)
                if (cursor := page.rest(len(page.items))) is None:
                    break
            for name in (topic, *dead_letters(topic, self._connection.view.topics)):
                await self._read(name, partial(_see_message, search, lane))
        await self._read(self._port.state_topic, lambda it: search.see_state(it.partition, it.key, it.value))

    async def _read(self, topic: str, see: Callable[[_Stored], None]) -> None:
        """Read a topic with its priorities, from where the last call has stopped up to its present end."""
        read_to = self._read_to.setdefault(topic, {})
        start = {TopicPartition(*key): offset for key, offset in read_to.items()}
        async with self._port.client.consumer(
            topic, start=start or "beginning", stop="end", on_gap="warn"
        ) as consumer:
            async for record in consumer:
                see(record)
                read_to[record.topic, record.partition] = record.offset + 1
                self._read_count += 1
                if self._read_count % REPORTED_RECORDS == 0:
                    self._report([f"the search of {topic}, after {self._read_count:,} records in all"])

    async def state_ends(self) -> dict[int, int]:
        ends = await self._admin.list_offsets(self._port.state_topic, at="end")
        return {key.partition: offset for key, offset in ends.items()}

    async def _keys_by_topic(self, found: Found) -> dict[str, set[bytes]]:
        """The state topic comes last, because its records lead a repeated erasure to the messages."""
        lanes = await self._port.lanes()
        keys = {self._port.topic_of(lane): set(map(str.encode, found.messages[lane])) for lane in lanes}
        return keys | {self._port.state_topic: {key.encode() for _, key in found.keys}}

    async def count(self, found: Found) -> Erasure:
        """Count the records that `remove` would erase."""
        records = 0
        for topic, keys in (await self._keys_by_topic(found)).items():
            records += (await self._admin._count_erasure(topic, keys, self._deadline)).records  # noqa: SLF001 - it is not for programs
        return Erasure(records=records)

    async def remove(self, found: Found, state_ends: Mapping[int, int]) -> None:
        for topic, keys in (await self._keys_by_topic(found)).items():
            is_state = topic == self._port.state_topic  # a follower may have values that its leader lacks
            # Brokers hide the records of an incomplete erasure. A new one shows whether they are gone.
            if keys or is_state or await is_incomplete(self._connection, topic, self._deadline):
                ends = state_ends if is_state else None
                begin = self._admin._begin_erasure  # noqa: SLF001 - it is not for programs
                self._begun.append(await begin(topic, keys or [b""], self._deadline, table_ends=ends))

    async def finish(self) -> Erasure:
        """Wait until the brokers have removed the records. Raises ErasureIncomplete."""
        return await self._admin._finish_erasures(self._begun, self._deadline, self._progress)  # noqa: SLF001 - it is not for programs


def _see_message(search: Search, lane: str, record: _Stored) -> None:
    search.see_message(lane, record.key, record.value)
