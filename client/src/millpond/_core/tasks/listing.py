"""Lists and counts the jobs of an app, from the statuses and from the messages in its queues.

Memory is bounded by the size of a page, however many results are kept.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing
from typing import Final, NamedTuple

from msgspec.structs import replace

from millpond._core.tasks.asking import TOGETHER, call_in
from millpond._core.tasks.call import Call, queue_of
from millpond._core.tasks.describing import described
from millpond._core.tasks.errands import purpose_of
from millpond._core.tasks.jobs import Jobs
from millpond._core.tasks.port import Found, History, Place, Port
from millpond._core.tasks.status import (
    FINAL,
    JOB,
    STATES,
    JobInfo,
    State,
    Status,
    View,
    concluded,
    decode_status,
    status_in,
)
from millpond.wire.errors import InvalidConfig

PEEK_MAX: Final = 10_000
"""The most messages that are read in each place of a queue, and the most jobs of one list."""
READY_READ_MAX: Final = 1000
"""How many ready messages a count reads. Those that are retried or have expired stand first in a queue."""
FIND_TOGETHER: Final = 50
"""How many dead letters a list looks for at once."""

_PLACES: Final[dict[State | None, tuple[Place, ...]]] = {
    None: ("scheduled", "ready", "leased", "waiting", "dead"),
    "scheduled": ("scheduled", "waiting"),
    "queued": ("ready", "leased", "waiting"),
    "running": ("leased",),
    "retrying": ("ready", "leased", "waiting"),
    "failed": ("dead",),
    "expired": ("ready", "waiting"),
}
"""Where the messages of jobs in a state can be."""

Position = tuple[int, str]


class Filter(NamedTuple):
    """Which jobs to list. `tasks` has full names, or their last parts."""

    tasks: tuple[str, ...]
    state: State | None
    queue: str | None
    before: Position | None

    def takes(self, call: Call) -> bool:
        if purpose_of(call) == "wake":
            return False
        if self.tasks and call.task not in self.tasks and call.task.rpartition(".")[2] not in self.tasks:
            return False
        return self.queue in (None, call.queue) and (self.before is None or _position(call) < self.before)


async def list_jobs(
    jobs: Jobs,
    tasks: tuple[str, ...],
    state: State | None,
    queue: str | None,
    *,
    limit: int,
    before: str | None,
    warn: Callable[[str], None],
) -> list[JobInfo]:
    """Return the newest jobs that match. Raises InvalidConfig, and UnknownJob for `before`."""
    if state is not None and state not in STATES:
        raise InvalidConfig(key="state", reason=f"{state!r} is not one of {', '.join(STATES)}")
    if type(limit) is not int or not 1 <= limit <= PEEK_MAX:
        raise InvalidConfig(key="limit", reason=f"must be from 1 to {PEEK_MAX}, not {limit!r}")
    position = None if before is None else _position((await jobs.look(before)).status.call)
    wanted, port = Filter(tasks, state, queue, position), jobs.port
    views: list[View] = []
    has_all_messages = True
    for lane in await port.lanes():
        for place in _PLACES.get(state, ()) if queue in (None, queue_of(lane)) else ():
            if len(found := await port.peek(lane, place, PEEK_MAX)) >= PEEK_MAX:
                has_all_messages = False
                warn(
                    f"only the first {PEEK_MAX} {place} jobs of {lane!r} are listed; TaskAdmin.scan reads all"
                )
            views = _newest([*views, *await _in_queue(port, found, wanted, limit)], limit)
    has_all_failed = state == "failed" and has_all_messages  # a failed job has a dead letter
    if state in (None, "scheduled", *FINAL) and not has_all_failed:
        async for statuses, page in _without_messages(port, wanted):
            views = await _with_unpurged(port, views, statuses, limit)
            if len(views) == limit and views[-1].status.call.enqueued_ms > (page.rest_before_ms or 1 << 62):
                break
    return await described(port, views)


async def count_jobs(jobs: Jobs, queue: str | None, limit: int | None) -> tuple[dict[State, int], bool]:
    """Count the jobs in each state, and say whether all were counted. Unfinished and failed ones are counted
    by their queues. For the others, no further page is begun after `limit` records.
    """
    counts, port, is_whole = dict.fromkeys(STATES, 0), jobs.port, True
    for lane in await port.lanes():
        if queue in (None, queue_of(lane)):
            is_whole &= await _count_lane(port, lane, counts)
    read = 0
    async with aclosing(_without_messages(port, Filter((), None, queue, None))) as pages:
        async for statuses, page in pages:
            for status in statuses:
                counts[View(status).state] += status.phase != "failed"
            if limit is not None and (read := read + len(page.writes)) >= limit and page.cursor is not None:
                return counts, False
    return counts, is_whole


async def _count_lane(port: Port, lane: str, counts: dict[State, int]) -> bool:
    """Add the jobs that have a message in one lane. Returns whether their states are exact."""
    sizes, is_exact = await port.count(lane), True
    counts["failed"] += sizes["dead"]
    places: tuple[Place, ...] = ("scheduled", "leased", "waiting", "ready")
    for place in places:
        limit = READY_READ_MAX if place == "ready" else PEEK_MAX
        peeked = await port.peek(lane, place, limit) if sizes.get(place, 1) else []
        states = Counter(view.state for view in await _views_of(port, _with_calls(peeked)))
        if len(peeked) == limit:
            unseen = max(0, sizes.get(place, 0) - limit)
            usual: State = "queued" if place == "ready" or not states else states.most_common(1)[0][0]
            states[usual] += unseen
            is_exact &= place == "ready"
        for state, count in states.items():
            counts[state] += count
    return is_exact


async def _with_unpurged(port: Port, views: list[View], statuses: list[Status], limit: int) -> list[View]:
    """Return the newest of both. A failed job counts only while it has its dead letter."""
    views = _newest([*views, *(View(it) for it in statuses if it.phase != "failed")], limit)
    failed = sorted((it for it in statuses if it.phase == "failed"), key=lambda it: _position(it.call))
    while failed and (len(views) < limit or _position(failed[-1].call) > _position(views[-1].status.call)):
        failed, part = failed[:-FIND_TOGETHER], failed[-FIND_TOGETHER:]
        found = await port.together([port.find(it.call.lane, it.call.message_key) for it in part])
        kept = (View(it) for it, at in zip(part, found, strict=True) if at and at.place == "dead")
        views = _newest([*views, *kept], limit)
    return views


async def _in_queue(port: Port, waiting: Sequence[Found], wanted: Filter, limit: int) -> list[View]:
    """Return the newest matching jobs whose messages are in one place."""
    messages = [(call, found) for call, found in _with_calls(waiting) if wanted.takes(call)]
    messages.sort(key=lambda message: _position(message[0]), reverse=True)
    views: list[View] = []
    for start in range(0, len(messages), TOGETHER):
        part = await _views_of(port, messages[start : start + TOGETHER])
        views += [view for view in part if wanted.state in (None, view.state)]
        if len(views) >= limit:
            break
    return views


def _with_calls(messages: Sequence[Found]) -> list[tuple[Call, Found]]:
    """Leave out the messages that are no jobs."""
    calls = ((call_in(found), found) for found in messages)
    return [(call, found) for call, found in calls if call is not None and purpose_of(call) != "wake"]


async def _views_of(port: Port, messages: Sequence[tuple[Call, Found]]) -> list[View]:
    """Join messages with their statuses, and leave out those that no longer count. Lists and counts both go
    by this rule.
    """
    views: list[View] = []
    for start in range(0, len(messages), TOGETHER):
        part, now_ms = messages[start : start + TOGETHER], port.now_ms()
        for (call, found), stored in zip(part, await port.get([JOB + it.id for it, _ in part]), strict=True):
            status = status_in(stored) or (Status(call) if call.claim is None else None)
            if status is None or status.call.token != call.token:
                continue
            if status.phase == "failed":
                is_redriven = found.place != "dead"
                views.append(View(replace(status, phase="open"), found) if is_redriven else View(status))
            elif not status.is_final:
                views.append(View(concluded(status, found, now_ms) or status, found))
    return views


async def _without_messages(port: Port, wanted: Filter) -> AsyncGenerator[tuple[list[Status], History], None]:
    """Yield pages of the jobs that have ended or are held, each with the records that it was made of."""
    cursor: list[int] | None = None
    phase = b"" if wanted.state in (None, "scheduled") else f'"phase":"{wanted.state}"'.encode()
    while True:
        writes, cursor, _ = page = await port.history(cursor)
        now_ms, statuses = port.now_ms(), []
        doubtful: dict[tuple[str, int], Status] = {}
        for key, (value, version) in writes:
            if value is None or not key.startswith(JOB) or phase not in value:
                continue
            status = decode_status(value)
            if not (status.is_final or status.phase == "held") or status.is_forgotten(now_ms):
                continue
            if wanted.takes(status.call) and wanted.state in (None, View(status).state):
                if status.phase == "done" and not status.call.is_debounced:  # nothing overwrites it
                    statuses.append(status)
                else:
                    doubtful[key, version] = status
        current = await port.get([key for key, _ in doubtful]) if doubtful else []
        for ((_, version), status), stored in zip(doubtful.items(), current, strict=True):
            statuses += [status] if stored.version == version else []
        yield statuses, page
        if cursor is None:
            return


def _newest(views: list[View], limit: int) -> list[View]:
    """Return the newest jobs. Of several views of one job, the last counts."""
    unique = {view.status.call.id: view for view in views}
    return sorted(unique.values(), key=lambda view: _position(view.status.call), reverse=True)[:limit]


def _position(call: Call) -> Position:
    return call.enqueued_ms, call.id
