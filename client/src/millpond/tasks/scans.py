"""Goes through any number of an app's jobs on a cluster, in bounded steps, and changes what it has found.

A job is found by its message, in one of the *places* of a lane: scheduled, or in one of its queue's states. A
job without a message is found in the catalogs of the owners. A scan takes these *parts* one after another,
and its cursor says where the next step begins.

`admin.TaskAdmin` is the caller.
"""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from itertools import compress
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple, TypeVar

from millpond._core.admin.scans import Cursor, Scan, cursor_of, foreign_cursor, in_turn, spans_of
from millpond._jobs.backend_types import Found
from millpond._jobs.call import TaskCall, queue_of
from millpond._jobs.ids import STATE_PARTITIONS
from millpond._jobs.selection import Position, Selection, is_listed
from millpond._jobs.status import (
    JOB,
    STATES,
    JobInfo,
    State,
    View,
    status_in,
)
from millpond.tasks._rules.describing import described
from millpond.tasks._rules.jobs import Jobs
from millpond.tasks._rules.listing import (
    WITHOUT_MESSAGE,
    newest_in_catalogs,
    state_with,
    views_in_catalogs,
    views_of,
)
from millpond.tasks._rules.owner_client import TOGETHER, call_in, flush_messages
from millpond.tasks._rules.port import Port
from millpond.tasks.backends.names import LANE, prefix_of
from millpond.wire.companions import DEAD_LETTERS, PRIORITIES, companion
from millpond.wire.errors import InvalidConfig, InvalidRequest, UnknownGroup, UnknownJob, UnknownTopic
from millpond.wire.records.record import Record

if TYPE_CHECKING:
    from millpond.admin.queue_contents import QueueMessage
    from millpond.client import Client

T = TypeVar("T")
R = TypeVar("R")
Stored = Record[bytes | None, bytes | None]
"""A record with its key and value as raw bytes."""
Action = Literal["retry", "cancel", "purge"]
"""What `TaskAdmin.change` does to jobs. `"purge"` discards the dead letters of failed jobs."""

AT_ONCE: Final = 50
"""How many jobs are changed at the same time, if each needs calls of its own."""
LANE_EACH_MIN: Final = 50
"""Lanes share the size of a step through their dead letters, but each partition gets this many: a page."""
RECENT_MS: Final = 600_000
"""For this long after a scan has seen a job wait, a missing status shows that the job is not done. The status
of a done job is kept for at least an hour.
"""

_STATUSES: Final = "statuses"
"""Stands for the jobs without a message, among the places."""
_QUEUE_STATES: Final = ("ready", "leased", "waiting", "dead")
_PLACES: Final[dict[State | None, tuple[str, ...]]] = {
    None: ("leased", "waiting", "ready", "scheduled", "dead", _STATUSES),
    "scheduled": ("waiting", "scheduled", _STATUSES),
    "queued": ("waiting", "ready", _STATUSES),
    "running": ("leased",),
    "retrying": ("waiting", "ready"),
    "done": (_STATUSES,),
    "failed": ("dead",),
    "cancelled": (_STATUSES,),
    "expired": ("waiting", "ready", _STATUSES),
}
"""The places in which the jobs of each state can be. Prefetched jobs count as running, since a scan of a
queue does not tell them apart.
"""


class ScannedJob(NamedTuple):
    """A job found by `TaskAdmin.scan` or `TaskAdmin.locate`."""

    info: JobInfo
    topic: str
    """The topic of the job's queue. The queue's group has the same name."""
    record: Stored | None = None
    """The record of the job's message, or `None` if the scan did not read it."""
    message_id: str | None = None
    """The ID of the job's message, or `None` if the scan did not read it."""


class WaitingJob(ScannedJob):
    """A job whose message was waiting at `seen_ms`. It can be cancelled without searching for that message
    again.
    """

    call: TaskCall
    seen_ms: int = 0


async def for_each(port: Port, items: Sequence[T], work: Callable[[T], Coroutine[Any, Any, R]]) -> list[R]:
    """Do the work for all items, for a bounded number at a time."""
    results = []
    for start in range(0, len(items), AT_ONCE):
        results += await port.together([work(item) for item in items[start : start + AT_ONCE]])
    return results


async def retry_in_order(jobs: Jobs, ids: Sequence[str]) -> int:
    """Retry jobs, and count them."""
    return await start_in_order(jobs, ids, jobs.retry)


async def start_in_order(jobs: Jobs, ids: Sequence[str], again: Callable[[str], Awaitable[object]]) -> int:
    """Start jobs again, and count the true results. Those with one order value join their FIFO one by one,
    the oldest first, so a call that is interrupted and repeated keeps their order too (rule J21).
    """
    fifos: dict[str, list[tuple[int, str, int, str]]] = {}
    for start in range(0, len(ids), TOGETHER):
        part = ids[start : start + TOGETHER]
        for job, stored in zip(part, await jobs.port.get([JOB + job for job in part]), strict=True):
            if (status := status_in(stored)) is None:
                fifos[job] = [(0, "", 0, job)]
                continue
            call = status.call
            # Within a millisecond, generated ids sort by time, except those of a batch's members.
            place = (job, 0) if call.member is None else (call.member.batch, call.member.index)
            fifos.setdefault(call.order or job, []).append((call.enqueued_ms, *place, job))

    async def retry_fifo(fifo: list[tuple[int, str, int, str]]) -> int:
        count = 0
        for *_, job in sorted(fifo):
            with suppress(UnknownJob, InvalidRequest):  # it is forgotten or done, or another job has its key
                count += bool(await again(job))
        return count

    return sum(await for_each(jobs.port, list(fifos.values()), retry_fifo))


def _position_in(cursor: Cursor) -> Position:
    """Decode the time and the id of the last job that a scan has taken from the catalogs."""
    try:
        enqueued_ms, *job = cursor.position
        return Position(enqueued_ms, bytes(job).decode())
    except ValueError:
        raise foreign_cursor() from None


class JobScans:
    """The scans of `TaskAdmin`. A step has None in place of each record that is no job in the
    wanted state.
    """

    def __init__(self, client: Client, app: str, jobs: Jobs) -> None:
        self._client = client
        from millpond.admin._lanes import LaneAdmin  # noqa: PLC0415 - it loads gRPC

        self._admin = LaneAdmin(client.connection)
        self._prefix = prefix_of(app)
        self._jobs = jobs
        self._lanes: list[str] | None = None
        """The app's lanes, as of the first step of the latest scan."""

    def _topic(self, lane: str) -> str:
        return self._prefix + LANE + lane

    async def scan(
        self,
        state: State | None,
        queue: str | None,
        after: Cursor | None,
        each: int,
        waiting: bool | None = None,
    ) -> Scan[ScannedJob | None]:
        """Read the next step of a scan. `TaskAdmin.scan` describes the arguments."""
        if state not in _PLACES:
            raise InvalidConfig(key="state", reason=f"{state!r} is not one of {', '.join(STATES)}")
        state = state_with(waiting, state)
        if after is None and state in (None, "queued"):
            await flush_messages(self._jobs.port)
        if after is None or self._lanes is None:
            self._lanes = await self._jobs.port.lanes()
        lanes = [lane for lane in self._lanes if queue in (None, queue_of(lane))]
        parts = list[str]()
        for place in _PLACES[state]:
            parts += [place] if place in ("dead", _STATUSES) else [f"{place} {lane}" for lane in lanes]

        def is_wanted(job: ScannedJob | None) -> bool:
            return job is not None and waiting in (None, job.info.is_waiting)

        async def scan_part(part: str, cursor: Cursor | None) -> Scan[ScannedJob | None]:
            place, _, lane = part.partition(" ")
            with suppress(UnknownTopic, UnknownGroup):  # nothing was written yet, or no worker has come
                if place == _STATUSES:
                    return await self._scan_statuses(state, queue, cursor, each, waiting)
                if place == "dead":
                    step = await self._scan_dead(lanes, state, cursor, each)
                else:
                    step = await self._scan_lane(lane, place, state, cursor, each)
                jobs = [job if is_wanted(job) else None for job in step.items]
                return Scan(jobs, step.rest)
            return Scan([], lambda _: None)

        return await in_turn(parts, after, scan_part)

    async def _scan_lane(
        self, lane: str, place: str, state: State | None, cursor: Cursor | None, each: int
    ) -> Scan[ScannedJob | None]:
        """Read the next jobs whose messages are in one place of a lane."""
        topic = self._topic(lane)
        if place == "scheduled":
            scheduled = await self._admin.scan_scheduled(topic, after=cursor, each=each, values=True)
            views = await self._views(
                [Found("scheduled", message.value or b"") for message in scheduled.items]
            )
            return Scan([*map(self._as_waiting, await self._described(views, state), views)], scheduled.rest)
        step = await self._admin.scan_queue(
            topic,
            topic,
            state=next(queue_state for queue_state in _QUEUE_STATES if queue_state == place),
            after=cursor and cursor._replace(part=place),
            each=each,
        )
        return Scan(await self._jobs_of([(topic, message) for message in step.items], state), step.rest)

    async def _scan_dead(
        self, lanes: Sequence[str], state: State | None, cursor: Cursor | None, each: int
    ) -> Scan[ScannedJob | None]:
        """Read the next dead letters of all these lanes, merged so that the newest come first."""
        spans = {} if cursor is None else spans_of(cursor)
        each = max(each // max(1, len(lanes)), min(each, LANE_EACH_MIN))
        steps: dict[str, Scan[QueueMessage]] = {}
        for topic in map(self._topic, lanes):
            dead_letters = {companion(topic, priority) + DEAD_LETTERS for priority in PRIORITIES}
            after = cursor_of({key: span for key, span in spans.items() if key.topic in dead_letters})
            if cursor is None or after is not None:
                with suppress(UnknownTopic, UnknownGroup):  # nothing was written yet, or no worker has come
                    steps[topic] = await self._admin.scan_queue(
                        topic, topic, state="dead", after=after and after._replace(part="dead"), each=each
                    )
        runs = ([(topic, message) for message in step.items] for topic, step in steps.items())
        found = list(heapq.merge(*runs, key=lambda pair: pair[1].record.timestamp, reverse=True))

        def rest(taken: int) -> Cursor | None:
            counts = Counter(topic for topic, _ in found[:taken])
            rests = filter(None, (step.rest(counts[topic]) for topic, step in steps.items()))
            return cursor_of({key: span for left in rests for key, span in spans_of(left).items()})

        return Scan(await self._jobs_of(found, state), rest)

    async def _jobs_of(
        self, found: Sequence[tuple[str, QueueMessage]], state: State | None
    ) -> list[ScannedJob | None]:
        """Return the job of each message, which comes with the topic of its queue."""
        messages = [
            Found(
                message.state,
                message.record.value or b"",
                message.attempts,
                message.reason,
                message.due,
                message.worker,
                has_begun=True,
            )
            for _, message in found
        ]
        views = await self._views(messages)
        pairs = zip(await self._described(views, state), found, strict=True)
        jobs = [job and ScannedJob(job.info, topic, it.record, it.id) for job, (topic, it) in pairs]
        return [*map(self._as_waiting, jobs, views)]

    def _as_waiting(self, job: ScannedJob | None, view: View | None) -> ScannedJob | None:
        """Return a job that waits as a `WaitingJob`, and any other unchanged."""
        if job is None or view is None:
            return job
        if job.info.state not in ("scheduled", "queued", "retrying"):
            return job
        waiting = WaitingJob(*job)
        waiting.call = view.status.call
        waiting.seen_ms = self._jobs.port.now_ms()
        return waiting

    async def _views(self, messages: Sequence[Found]) -> list[View | None]:
        """Join messages with their statuses. None stands for a message that is no job's current one."""
        calls = {at: call for at, call in enumerate(map(call_in, messages)) if call is not None}
        views = await views_of(self._jobs.port, [(call, messages[at]) for at, call in calls.items()])
        by_index = dict(zip(calls, views, strict=True))
        return [by_index.get(at) for at in range(len(messages))]

    async def _scan_statuses(
        self, state: State | None, queue: str | None, cursor: Cursor | None, each: int, waiting: bool | None
    ) -> Scan[ScannedJob | None]:
        """Read the jobs that have no message, the newest first. Failed ones are found as dead letters."""
        port = self._jobs.port
        wanted = Selection(WITHOUT_MESSAGE if state is None else (state,), queue=queue, waiting=waiting)
        before = None if cursor is None else _position_in(cursor)
        positions, has_more = await newest_in_catalogs(port, wanted, before, each * STATE_PARTITIONS)

        def rest(taken: int) -> Cursor | None:
            """Return where the scan continues if the caller takes this many jobs of the step."""
            if taken >= len(positions) and not has_more:
                return None
            if taken == 0:
                return cursor or Cursor()
            last = positions[taken - 1]
            return Cursor(position=(last.enqueued_ms, *last.id.encode()))

        return Scan(await self._described(await views_in_catalogs(port, wanted, positions), state), rest)

    async def _described(self, views: Sequence[View | None], state: State | None) -> list[ScannedJob | None]:
        """Describe the jobs that are in the wanted state, and put None in place of all others."""
        wanted = {
            at: view
            for at, view in enumerate(views)
            if view is not None and state in (None, view.state) and is_listed(view.status.call)
        }
        jobs: list[ScannedJob | None] = [None] * len(views)
        for at, info in zip(wanted, await described(self._jobs.port, list(wanted.values())), strict=True):
            jobs[at] = ScannedJob(info, self._topic(wanted[at].status.call.lane))
        return jobs

    async def locate(self, job: str) -> ScannedJob:
        """Return one job as a scan would. Raises UnknownJob."""
        view = await self._jobs.inspect(job)
        (info,) = await described(self._jobs.port, [view])
        call = view.status.call
        topic = self._topic(call.lane)
        with suppress(UnknownTopic):
            if message := await self._admin.find_message(topic, topic, key=call.message_key.encode()):
                record = None if message.state == "settled" else message.record
                return ScannedJob(info, topic, record, message.id)
        return ScannedJob(info, topic)

    async def change(self, jobs: Sequence[ScannedJob], action: Action) -> int:
        """Apply an action to the jobs whose states allow it, and return how many were changed."""
        if action not in ("retry", "cancel", "purge"):
            raise InvalidConfig(key="action", reason=f"{action!r} is not retry, cancel or purge")
        # Failed jobs are changed through their dead letters, many in one call. After a redrive, the worker
        # that gets the message opens the job again.
        dead_letters: dict[str, list[Stored]] = {}
        delayed: dict[str, list[Stored]] = {}
        retried = []
        unfinished = []
        for job in jobs:
            # Workers get redriven messages in any order.
            uses_letter = action == "purge" or (action == "retry" and not job.info.is_ordered)
            if uses_letter and job.info.state == "failed" and job.record is not None:
                dead_letters.setdefault(job.topic, []).append(job.record)
            elif action == "retry" and job.info.state == "retrying" and job.record is not None:
                delayed.setdefault(job.topic, []).append(job.record)
            elif action == "retry" and (job.info.is_final or job.info.state == "retrying"):
                retried.append(job.info.id)
            elif action == "cancel" and not job.info.is_final:
                unfinished.append(job)
        count = await retry_in_order(self._jobs, retried)
        for topic, records in delayed.items():
            count += await self._admin.retry_seen(topic, records)
        for topic, records in dead_letters.items():
            count += await self._admin.change_messages(
                topic, records, "purge" if action == "purge" else "redrive", spare_redriven=True
            )
        for start in range(0, len(unfinished), TOGETHER):
            part = unfinished[start : start + TOGETHER]
            cancelled = await self._cancel_waiting(part)
            remaining = [job for job in part if job.info.id not in cancelled]
            changed = await for_each(self._jobs.port, remaining, self._cancel_one)
            count += len(cancelled) + sum(changed)
        return count

    async def _cancel_waiting(self, jobs: Sequence[ScannedJob]) -> set[str]:
        """Cancel the jobs that still wait where a scan has found them, and return their ids."""
        since_ms = self._jobs.port.now_ms() - RECENT_MS
        waiting = {
            job.call.message_key: job
            for job in jobs
            if isinstance(job, WaitingJob) and job.seen_ms > since_ms
        }
        if not waiting:
            return set()
        return await self._jobs.cancel_many(
            [job.call for job in waiting.values()],
            lambda keys: self._withdraw([waiting[key] for key in keys]),
        )

    async def _withdraw(self, jobs: Sequence[WaitingJob]) -> dict[str, bool]:
        """Cancel those messages of these jobs that no worker holds. Returns their keys, each with whether the
        message may have run.
        """
        from millpond.tasks.backends.cluster import withdraw_unheld  # noqa: PLC0415 - it loads gRPC

        scheduled = [job.call for job in jobs if job.record is None]
        withdrawn: dict[str, bool] = {}
        for lane in sorted({call.lane for call in scheduled}):
            keys = [call.message_key for call in scheduled if call.lane == lane]
            withdrawn |= dict.fromkeys(await self._jobs.port.unschedule_many(lane, keys), False)
        left = [call for call in scheduled if call.message_key not in withdrawn]
        taken = compress(left, await for_each(self._jobs.port, left, self._jobs.unschedule))
        withdrawn |= {call.message_key: False for call in taken}
        queues: dict[str, list[Stored]] = {}
        for job in jobs:
            if job.record is not None and job.record.key == job.call.message_key.encode():
                queues.setdefault(job.topic, []).append(job.record)
        for group, records in queues.items():
            withdrawn |= await withdraw_unheld(self._client, group, records)
        return withdrawn

    async def _cancel_one(self, job: ScannedJob) -> bool:
        """Cancel one job with calls of its own. Returns whether that has changed it."""
        lane = job.topic.removeprefix(self._topic(""))
        with suppress(UnknownJob, InvalidRequest):  # it is forgotten
            return (await self._jobs.cancel(job.info.id, lane)) not in ("done", "failed", "expired")
        return False
