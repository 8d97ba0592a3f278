"""Lists and counts the jobs of an app (rule J10).

A job without a message comes from the catalog of its owner, at a cost that grows only with the answer. Only
its queue knows the state of a job with a message, so the queues are read page by page: for a list, from their
ends back to the time of its oldest job.

`tasks.admin` and `tasks.app` list and count, and `tasks.scans` searches with the same parts.

A count of failed jobs reads all dead letters. So does a list if they are few, if jobs whose dead letters were
purged are still kept, or if a dead letter's job has no stored failure.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final

from msgspec.structs import replace

from millpond._core.admin.matching import has_field
from millpond._jobs.backend_types import Found, Place
from millpond._jobs.call import TaskCall, queue_of
from millpond._jobs.owner.commands import Counted, CountJobs, Listing, ListJobs
from millpond._jobs.selection import Position, Selection, catalog_state, is_listed
from millpond._jobs.status import JOB, STATES, JobInfo, State, Status, View, concluded, status_in
from millpond.tasks._rules.describing import described
from millpond.tasks._rules.jobs import Jobs
from millpond.tasks._rules.owner_client import TOGETHER, ask_all, call_in, flush_messages
from millpond.tasks._rules.port import Port, Written, earlier_now_ms
from millpond.wire.errors import InvalidConfig

LIST_MAX: Final = 10_000
"""The most jobs of one list. `before` gives the next ones."""
DEAD_LETTERS_READ_MAX: Final = 1000
"""Up to this many dead letters, a list of failed jobs reads them all and asks no catalog."""
FIND_TOGETHER: Final = 50
"""How many dead letters a list searches for at once."""
CLOCKS_DIFFER_MS: Final = 10
"""How much later than its message's time a job can stand in a list. A list reads this much further back."""

_PLACES: Final[dict[State | None, tuple[Place, ...]]] = {
    None: ("scheduled", "ready", "leased", "waiting"),
    "scheduled": ("scheduled", "waiting"),
    "queued": ("ready", "leased", "waiting"),
    "running": ("leased",),
    "retrying": ("ready", "leased", "waiting"),
    "expired": ("ready", "waiting"),
}
"""Where the messages of jobs in a state can be, besides the dead letters."""
_USUAL: Final[dict[Place, State]] = {"ready": "queued", "dead": "failed"}
"""The state of most jobs in a place, for an estimate."""
WITHOUT_MESSAGE: Final[tuple[State, ...]] = ("scheduled", "queued", "done", "cancelled", "expired")
"""The states that a catalog knows for certain."""

Message = tuple[TaskCall, Found]


# --- lists ----------------------------------------------------------------------------------------------


async def list_jobs(
    jobs: Jobs,
    tasks: tuple[str, ...],
    state: State | None,
    queue: str | None,
    *,
    limit: int,
    before: str | None,
    waiting: bool | None = None,
    field: str | None = None,
) -> list[JobInfo]:
    """Return the newest jobs that match. Raises InvalidConfig, and UnknownJob for `before`."""
    if state is not None and state not in STATES:
        raise InvalidConfig(key="state", reason=f"{state!r} is not one of {', '.join(STATES)}")
    if type(limit) is not int or not 1 <= limit <= LIST_MAX:
        raise InvalidConfig(key="limit", reason=f"must be from 1 to {LIST_MAX}, not {limit!r}")
    state = state_with(waiting, state)
    port = jobs.port
    position = None
    if before is not None:
        status, found = await jobs.inspect(before)
        is_queued = found is not None and found.place in _PLACES[None]
        written_ms = await port.written_ms(status.call.lane, status.call.message_key) if is_queued else 0
        position = _position_of(status.call, written_ms)
    states = STATES if state is None else (state,)
    wanted = Selection(states, tasks, queue, waiting)
    lanes = await _lanes_of(port, queue)

    places = _PLACES.get(state, ())
    if "queued" in states:
        await flush_messages(port)
    in_catalog = [wanted_state for wanted_state in wanted.states if wanted_state in WITHOUT_MESSAGE]
    if "failed" in wanted.states:
        if await _do_catalogs_know_failed(port, lanes, queue):
            in_catalog.append("failed")
        else:
            places = (*places, "dead")

    newest = _Newest(limit, position, field or "")
    for lane in lanes:
        for place in places:
            await _add_from_queue(port, newest, wanted, lane, place)
    if in_catalog:
        await _add_from_catalogs(port, newest, replace(wanted, states=tuple(in_catalog)))
    return await described(port, [view for _, view in newest.jobs])


def state_with(waiting: bool | None, state: State | None) -> State | None:
    """Return the state in which the wanted jobs are. Raises InvalidConfig."""
    if waiting is not None and not isinstance(waiting, bool):
        raise InvalidConfig(key="waiting", reason=f"{waiting!r} is not True, False or None")
    if waiting and state not in (None, "scheduled"):
        raise InvalidConfig(key="waiting", reason=f"jobs that wait are scheduled, and not {state}")
    return "scheduled" if waiting else state


async def _do_catalogs_know_failed(port: Port, lanes: Sequence[str], queue: str | None) -> bool:
    """Whether to list failed jobs from the catalogs: there are too many dead letters to read, and the
    catalogs have just as many failed jobs.

    The numbers can differ. A catalog lacks a job that its queue has given up by itself, and keeps a job whose
    dead letter was purged.
    """
    dead_letters = sum([(await port.count(lane))["dead"] for lane in lanes])
    if dead_letters <= DEAD_LETTERS_READ_MAX:
        return False
    known = (await _count_in_catalogs(port, Selection(("failed",), queue=queue)))["failed"]
    return known == dead_letters


class _Newest:
    """Collects the newest `limit` jobs, among those with `field` that are older than `before`."""

    def __init__(self, limit: int, before: Position | None, field: str) -> None:
        self.limit = limit
        self.field = field
        self.part_size = TOGETHER if field else min(limit, TOGETHER)
        """How many jobs to read at first. Without a field, they usually fill the list."""
        self.before = before
        self.jobs: list[tuple[Position, View]] = []

    @property
    def last(self) -> Position | None:
        """The position of the oldest job, once the list is full."""
        return self.jobs[-1][0] if len(self.jobs) == self.limit else None

    def has_room_for(self, position: Position) -> bool:
        """Whether a job at this position would get into the list."""
        order = position.order
        if self.before is not None and order >= self.before.order:
            return False
        return self.last is None or order >= self.last.order

    def is_full_down_to(self, position: Position) -> bool:
        """Whether no job that is older than this position can get into the list any more."""
        return self.last is not None and self.last.order >= position.order

    def add(self, jobs: Iterable[tuple[Position, View]]) -> None:
        """Add jobs, and keep the newest. Of several views of one job, the last counts."""
        unique = {position.id: (position, view) for position, view in self.jobs}
        for position, view in jobs:
            if not self.field or has_field(self.field, bytes(view.status.call.arguments)):
                unique[position.id] = position, view
        self.jobs = sorted(unique.values(), key=lambda job: job[0].order, reverse=True)[: self.limit]


def _position_of(call: TaskCall, written_ms: int) -> Position:
    """Return where a job stands in lists. It cannot be newer than its message, whatever its caller's clock
    has said, so a list need not read the messages from before its oldest job.
    """
    if written_ms:
        return Position(min(call.enqueued_ms, written_ms + CLOCKS_DIFFER_MS), call.id)
    return Position.of(call)


async def _add_from_queue(port: Port, newest: _Newest, wanted: Selection, lane: str, place: Place) -> None:
    """Add the wanted jobs in one place of a lane, until no further one can get into the list."""
    cursor = None
    while True:
        if place == "dead":  # failed jobs keep the positions that they have in the catalogs
            dead = await port.page(lane, place, cursor)
            page, cursor = [(found, 0) for found in dead.found], dead.cursor
        else:
            since_ms = 0 if newest.last is None else max(0, newest.last.enqueued_ms - CLOCKS_DIFFER_MS)
            page, cursor = await port.recent(lane, place, cursor, since_ms)
        await _add_messages(port, newest, wanted, page)
        if cursor is None:
            return


async def _add_messages(port: Port, newest: _Newest, wanted: Selection, page: Sequence[Written]) -> None:
    """Add the wanted jobs among these messages. Only the statuses of jobs that may get into the list are
    read.
    """
    left = [
        (_position_of(call, written_ms), (call, found))
        for found, written_ms in page
        if (call := call_in(found)) and is_listed(call) and wanted.has_task(call.task, call.queue)
    ]
    left.sort(key=lambda pair: pair[0].order, reverse=True)
    part_size = newest.part_size
    while left := [(position, message) for position, message in left if newest.has_room_for(position)]:
        positions, messages = zip(*left[:part_size], strict=True)
        views = zip(positions, await views_of(port, messages), strict=True)
        newest.add((position, view) for position, view in views if view and wanted.has_view(view))
        left = left[part_size:]
        part_size = TOGETHER


async def _add_from_catalogs(port: Port, newest: _Newest, wanted: Selection) -> None:
    """Add the wanted jobs of the catalogs, the newest first, until no further one can get into the list."""
    before = newest.before
    while True:
        positions, has_more = await newest_in_catalogs(port, wanted, before, newest.part_size)
        candidates = [position for position in positions if newest.has_room_for(position)]
        views = await views_in_catalogs(port, wanted, candidates)
        newest.add((Position.of(view.status.call), view) for view in views if view is not None)
        if not has_more or newest.is_full_down_to(positions[-1]):
            return
        before = positions[-1]


async def newest_in_catalogs(
    port: Port, wanted: Selection, before: Position | None, limit: int
) -> tuple[list[Position], bool]:
    """Return up to `limit` of the newest jobs of all owners, and whether there may be more."""
    answers = await ask_all(port, [ListJobs(owner, wanted, limit, before) for owner in await port.owners()])
    listings = [answer for answer in answers if isinstance(answer, Listing)]
    # An owner that has more may have a job that is just older than its last one. So the merged list is
    # complete only down to the newest of those last jobs.
    ends = [listing.jobs[-1].order for listing in listings if listing.has_more]
    oldest = max(ends, default=(0, ""))
    positions = [position for listing in listings for position in listing.jobs if position.order >= oldest]
    positions.sort(key=lambda position: position.order, reverse=True)
    return positions[:limit], bool(ends) or len(positions) > limit


async def views_in_catalogs(
    port: Port, wanted: Selection, positions: Sequence[Position]
) -> list[View | None]:
    """Read the jobs that catalogs have listed. None stands for a job that is no longer in a wanted state."""
    stored = []
    if positions:
        stored = await port.get([JOB + position.id for position in positions])
    now_ms = port.now_ms()

    async def with_letter(status: Status) -> View | None:
        found = await port.find(status.call.lane, status.call.message_key)
        if found is None or found.place != "dead":
            return None
        return _view_of(status.call, found, status, now_ms)

    views: list[View | None] = [None] * len(positions)
    failed: list[tuple[int, Status]] = []
    for at, status in enumerate(map(status_in, stored)):
        if status is None or status.is_forgotten(earlier_now_ms(port)):
            continue
        state = catalog_state(status)
        if state not in wanted.states:
            continue
        if state == "failed":  # it counts only while it has its dead letter
            failed.append((at, status))
        elif wanted.has_view(View(status)):
            views[at] = View(status)

    for start in range(0, len(failed), FIND_TOGETHER):
        part = failed[start : start + FIND_TOGETHER]
        failed_views = await port.together([with_letter(failed_status) for _, failed_status in part])
        for (at, _), view in zip(part, failed_views, strict=True):
            views[at] = view
    return views


# --- counts ---------------------------------------------------------------------------------------------


async def count_jobs(
    jobs: Jobs, tasks: tuple[str, ...], queue: str | None, limit: int | None
) -> tuple[dict[State, int], bool]:
    """Count the jobs in each state, and say whether all were counted. In each place of a queue, no further
    page is begun after `limit` messages.
    """
    port = jobs.port
    wanted = Selection(WITHOUT_MESSAGE, tasks, queue)
    counts = Counter[State]()
    is_whole = True
    await flush_messages(port)
    for lane in await _lanes_of(port, queue):
        sizes = await port.count(lane)
        for place in (*_PLACES[None], "dead"):
            if sizes.get(place) != 0:
                place_counts, is_exact = await _count_place(
                    port, lane, place, wanted, size=sizes.get(place, 0), limit=limit
                )
                counts.update(place_counts)
                is_whole &= is_exact
    counts.update(await _count_in_catalogs(port, wanted))
    return {state: counts[state] for state in STATES}, is_whole


async def count_waiting(port: Port, tasks: tuple[str, ...], queue: str | None) -> int:
    """Count the jobs that wait in a step or for their batch or order, and have no message."""
    return (await _count_in_catalogs(port, Selection(("scheduled",), tasks, queue, waiting=True))).total()


async def _count_in_catalogs(port: Port, wanted: Selection) -> Counter[State]:
    counts = Counter[State]()
    for answer in await ask_all(port, [CountJobs(owner, wanted) for owner in await port.owners()]):
        assert isinstance(answer, Counted), "any other answer is a refusal"
        counts.update(answer.counts)
    return counts


async def _count_place(
    port: Port, lane: str, place: Place, wanted: Selection, *, size: int, limit: int | None
) -> tuple[Counter[State], bool]:
    """Count the jobs whose messages are in one place, where the queue has `size` messages. Also return
    whether the counts are exact. After `limit` messages, the rest is estimated.
    """
    counts = Counter[State]()
    read = 0
    cursor = None
    while True:
        page, _, cursor = await port.page(lane, place, cursor)
        read += len(page)
        messages = [
            (call, found) for call, found in with_calls(page) if wanted.has_task(call.task, call.queue)
        ]
        counts.update(view.state for view in await views_of(port, messages) if view is not None)
        if cursor is None:
            return counts, True
        if limit is not None and read >= limit:
            break
    if counts and not wanted.tasks:
        usual_state = _USUAL.get(place)
        if usual_state is None:
            ((usual_state, _),) = counts.most_common(1)
        counts[usual_state] += max(0, size - read)
    return counts, False


# --- messages -------------------------------------------------------------------------------------------


async def _lanes_of(port: Port, queue: str | None) -> list[str]:
    return [lane for lane in await port.lanes() if queue in (None, queue_of(lane))]


def with_calls(messages: Sequence[Found]) -> list[Message]:
    """Decode messages, and leave out those that are no jobs."""
    calls = ((call_in(found), found) for found in messages)
    return [(call, found) for call, found in calls if call is not None and is_listed(call)]


async def views_of(port: Port, messages: Sequence[Message]) -> list[View | None]:
    """Join messages with their statuses. None stands for a message that no longer counts. Lists, counts and
    scans all use this function, so they agree.
    """
    views: list[View | None] = []
    for start in range(0, len(messages), TOGETHER):
        part = messages[start : start + TOGETHER]
        records = await port.get([JOB + call.id for call, _ in part])
        now_ms = port.now_ms()
        for (call, found), stored in zip(part, records, strict=True):
            views.append(_view_of(call, found, status_in(stored), now_ms))
    return views


def _view_of(call: TaskCall, found: Found, status: Status | None, now_ms: int) -> View | None:
    if status is None and call.claim is None:
        status = Status(call)
    if status is None or status.call.token != call.token:
        return None
    if status.phase == "failed":
        is_redriven = found.place != "dead"
        if is_redriven:
            status = replace(status, phase="open")
        return View(status, found)
    if status.is_final:
        return None
    return View(concluded(status, found, now_ms) or status, found)
