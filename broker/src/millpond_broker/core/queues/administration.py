"""Administrative queries and changes of a queue in one partition (rule Q10).

The queries count a queue's records (`describe`), list them (`list_records`), and give the state of one
(`locate`). They translate the many states of a lease table into the five of `State`, and include changes that
are not stored yet. The changes (`change`, `retry_now`, `begin`) go into the table's next step.

A dead-letter topic is read the other way round, which the table calls *closed*. Every letter counts as
settled for the group, and shows as DEAD. A redrive *reopens* the letter. Once it is handled or purged it is
*finished*, and cannot be reopened.
"""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from enum import StrEnum, auto
from functools import cache
from itertools import islice, takewhile
from typing import Final, NamedTuple

from millpond.wire.key_rates import SLOTS_MAX
from millpond.wire.ranges import OFFSET_MAX, OffsetSet, Range
from millpond_broker.core.queues.deferred.keys import KIND, SLOT
from millpond_broker.core.queues.deferred.page import OTHER_REASONS, REASON_CHARACTERS_MAX, REASONS_MAX
from millpond_broker.core.queues.lease_table import LeaseTable
from millpond_broker.core.queues.leases import Changed, Terms
from millpond_broker.core.queues.pending_changes import Death
from millpond_broker.core.queues.progress import (
    NEVER_LEASED,
    Progress,
    Redelivery,
    awaits_operator,
)
from millpond_broker.core.queues.waiting import among

LISTED_MAX: Final = 10_000
"""The maximum number of records listed in one answer."""
LISTED_PAGES: Final = 2
"""How many pages of deferred records one part of a listing searches."""


class State(StrEnum):
    """The state of a record, as administrators see it."""

    READY = auto()
    LEASED = auto()
    WAITING = auto()
    """Waiting for its next attempt."""
    DEAD = auto()
    """Waiting to be produced as a dead letter. In a dead-letter topic: neither reopened nor finished."""
    SETTLED = auto()
    """Done, expired, purged or produced as a dead letter. Such records are found, but not listed."""


class ConnectedWorker(NamedTuple):
    """A worker, and how many records it holds."""

    worker: str
    leased: int
    terms: Terms


class Description(NamedTuple):
    """The progress of a group in one partition."""

    ready: int
    leased: int
    waiting: int
    dead: int
    """The total of dead letters so far."""
    expired: int
    """The total of expired records so far."""
    oldest_offset: int | None
    """The offset of the oldest unsettled record."""
    workers: Sequence[ConnectedWorker]
    reasons: Mapping[str, int]
    """The failure reasons of waiting records and dead letters, with their counts."""
    finished: int
    """In a dead-letter topic: the number of letters that cannot be reopened any more."""
    is_full: bool = False
    """Whether so many messages are open that nothing new is leased (rule Q13)."""
    has_begun: bool = False
    """Whether the group has ever had a worker in this partition."""
    dead_here: int = 0
    """How many letters wait to be produced. In a dead-letter topic: how many letters of any group are still
    in the log, and not finished by this group.
    """
    is_trimmed: bool = False
    """Whether the log starts after offset 0, so that some of its records have been deleted."""
    unjudged: int = 0
    """How many of the `ready` and `waiting` records the queue's filter may still reject (rule Q21)."""
    blocked_keys: int = 0
    """In an order: how many keys wait for their first record's delay, limit or operator."""
    is_ordered: bool = False
    ttl_ms: int = 0


class Listed(NamedTuple):
    """A record's offset and delivery state."""

    offset: int
    failures: int = 0
    reason: str = ""
    due_ms: int = 0
    """When the record may be leased again; 0: it does not wait."""
    worker: str = ""


class Located(NamedTuple):
    """The state of one record. `has_begun`: it is leased, and does not wait behind others in its worker."""

    state: State
    listed: Listed
    has_begun: bool = False
    is_cancelled: bool = False
    is_parked: bool = False
    """Whether the record waits for a slot (rule Q16)."""


def _no_hidden_offsets(_start: int, _end: int) -> int:
    """Count no offset of a range as hidden. This is the default for `count_hidden`."""
    return 0


def describe(
    table: LeaseTable,
    now_ms: int,
    end: int | None = None,
    *,
    count_hidden: Callable[[int, int], int] = _no_hidden_offsets,
) -> Description:
    """Describe the group's progress with the records before `end`.

    `count_hidden` returns how many offsets of a range are transaction markers or aborted records.
    """
    progress = table.progress
    count_hidden = table.hidden_counter(count_hidden)
    held, waiting = _held_and_waiting(table, now_ms)
    letters = table.letters.offsets()
    counted = Range(progress.head, _unsettled_end(table, end))
    open_offsets = OffsetSet(progress.passed.missing(*counted))
    dead = sum(progress.dead.values()) + len(letters)
    for step in table.changes.unstored_steps():
        dead += sum(step.dead.values())
        for part in step.settled:
            open_offsets.discard(*part)
    busy = _offsets_not_ready(table, held, waiting, letters)
    leased = sum(offset in counted for offset in held)
    free = [part for open_part in open_offsets for part in busy.missing(*open_part)]
    deferred = progress.deferred.count_in(*counted)
    blocked = table.count_blocked(counted.end, now_ms)
    # The oldest open record is in the first open range that is not all hidden.
    firsts = (
        table.first_accepted(start)
        for start, stop in open_offsets
        if stop - start > count_hidden(start, stop)
    )
    first_open = next(firsts, OFFSET_MAX)
    oldest = min(first_open, progress.deferred.first)
    ready = sum(part.end - part.start - count_hidden(*part) for part in free) + deferred - blocked
    if is_all_blocked(table, now_ms):
        blocked += ready
        ready = 0
    if table.has_letters:
        dead_here = len(letters)
    else:  # this is a dead-letter topic
        unfinished = progress.finished.missing(table.log_start, table.high_watermark)
        dead_here = sum(part.end - part.start for part in unfinished)
    oldest_offset = oldest if oldest in counted else None
    return Description(
        ready=ready,
        leased=leased,
        waiting=sum(offset in counted for offset in waiting) + blocked,
        dead=dead,
        expired=progress.expired,
        oldest_offset=oldest_offset,
        workers=[
            ConnectedWorker(name, sum(held.left.count for held in worker.held.values()), worker.terms)
            for name, worker in table.workers.items()
        ],
        reasons=_count_reasons(progress) if end != 0 else {},
        finished=progress.finished.count if table.is_closed else 0,
        is_full=table.is_full,
        has_begun=not table.is_new,
        dead_here=dead_here,
        is_trimmed=table.log_start > 0,
        unjudged=_count_unjudged(table, free, count_hidden),
        blocked_keys=_count_blocked_keys(table, now_ms, counted.end),
        is_ordered=table.is_in_order,
        ttl_ms=table.ttl_ms,
    )


def _count_blocked_keys(table: LeaseTable, now_ms: int, end: int) -> int:
    """Only a key's first record waits for anything but its turn, so this counts such records."""
    if not (end and table.is_in_order):
        return 0
    opened = sum(at < end for at in open_blockers(table, now_ms))
    return table.progress.deferred.count_not_due(now_ms, end) + opened


def open_blockers(table: LeaseTable, now_ms: int) -> set[int]:
    """Return the open records that wait for a time, or in an order for a limit."""
    parked = (at for at in table.progress.redeliveries if at in table.parked) if table.is_in_order else ()
    waiting = _offsets_awaiting_retry(table, now_ms)
    return {*parked, *(at for at in waiting if table.progress.is_open(at))}


def _count_unjudged(table: LeaseTable, free: Iterable[Range], count_hidden: Callable[[int, int], int]) -> int:
    """Count the records in the ranges `free` that the queue's filter may still take out of the backlog."""
    if table.filter_verdicts is None:
        return 0
    undecided = table.filter_verdicts.undecided()
    parts = (part for free_part in free for part in undecided.within(*free_part))
    return sum(part.end - part.start - count_hidden(*part) for part in parts)


def list_records(
    table: LeaseTable,
    state: State,
    now_ms: int,
    start: int,
    limit: int,
    *,
    reason: str = "",
    end: int = OFFSET_MAX,
) -> list[Listed]:
    """List the records in this state from `start` up to `end`, in the order of offsets.

    With a `reason`, only records are listed whose latest failure's reason contains that text.
    """
    states = [state]
    can_be_deferred = state in (State.READY, State.WAITING)
    if can_be_deferred and is_all_blocked(table, now_ms):
        # Nothing can be leased, so the records that would be ready count as waiting.
        states = [] if state is State.READY else [State.READY, State.WAITING]
    listings = [_list_in_state(table, source, now_ms, start, has_failed=bool(reason)) for source in states]
    if can_be_deferred:
        listings += [_list_deferred(table, source, now_ms, Range(start, end)) for source in states]
    before_end = takewhile(lambda listed: listed.offset < end, heapq.merge(*listings))
    matching = (listed for listed in before_end if reason in listed.reason)
    return list(islice(matching, min(limit, LISTED_MAX)))


def listing_ends(table: LeaseTable, state: State, start: int) -> list[int]:
    """Return offsets that divide a listing into parts, none of which takes long even if nothing matches."""
    if state not in (State.READY, State.WAITING):  # no deferred record is in another state
        return [OFFSET_MAX]
    pages = table.progress.deferred.page_starts
    page_starts = sorted(first for first in pages if first > start)
    return [*page_starts[LISTED_PAGES::LISTED_PAGES], OFFSET_MAX]


def lists_backlog(table: LeaseTable, state: State, now_ms: int) -> bool:
    """Whether the records in this state may include some that were never leased."""
    if state is State.WAITING:
        return is_all_blocked(table, now_ms)
    return state is State.READY


def _list_deferred(table: LeaseTable, state: State, now_ms: int, records: Range) -> Iterator[Listed]:
    """Yield the deferred records of a range that are WAITING, or those that are READY.

    A deferred record waits if it is not due yet, or if its key is blocked.
    """
    is_blocked = cache(table.is_key_blocked)
    for offset, due_ms, key, note in table.progress.deferred.rows(*records):
        is_due = due_ms <= now_ms
        is_waiting = not is_due or is_blocked(key, now_ms)
        if is_waiting == (state is State.WAITING):
            shown_due_ms = 0 if is_due else due_ms
            yield Listed(offset, note.failures, note.reason, shown_due_ms)


def locate(table: LeaseTable, offset: int, now_ms: int) -> Located:
    """Return the state of one record, including changes that are not stored yet."""
    ended = ended_state(table, offset)
    if ended is not None:
        return Located(ended, Listed(offset))
    deferred = table.progress.deferred.rows(offset, offset + 1)
    return _locate_open(table, offset, now_ms)._replace(
        is_cancelled=offset in table.changes.cancelled,
        is_parked=offset in table.parked or any(row.key & KIND == SLOT for row in deferred),
    )


def _locate_open(table: LeaseTable, offset: int, now_ms: int) -> Located:
    """Return the state of a record that is not settled."""
    entry = table.changes.latest_redelivery(offset) or Redelivery(0)
    listed = Listed(offset, entry.failures, entry.reason)
    if entry.is_dead:
        return Located(State.DEAD, listed)
    if offset in table.receipts:
        return Located(State.LEASED, listed, has_begun=True)
    if entry.due_ms > now_ms and not entry.is_out:
        return Located(State.WAITING, listed._replace(due_ms=entry.due_ms))
    is_deferred_waiting = any(_list_deferred(table, State.WAITING, now_ms, Range(offset, offset + 1)))
    if is_deferred_waiting or offset in table.blocked_successors(now_ms):
        return Located(State.WAITING, listed)
    for name, worker in table.workers.items():
        if any(offset in held.left for held in worker.held.values()):
            has_begun = offset in table.possibly_started_offsets(worker)
            return Located(State.LEASED, listed._replace(worker=name), has_begun)
    return Located(State.READY, listed)


def ended_state(table: LeaseTable, offset: int) -> State | None:
    """Return SETTLED, or DEAD for a dead letter that can be redriven; None if the record is open."""
    changes = table.changes
    steps = list(table.changes.unstored_steps())
    if table.is_closed and not _unfinished(table, OffsetSet([(offset, offset + 1)])):
        return State.SETTLED
    if any(offset in step.reopened for step in steps):
        return None
    if changes.settled_in(Range(offset, offset + 1)) or offset in (table.filter_verdicts or ()):
        return State.DEAD if table.is_closed else State.SETTLED
    if table.is_closed and offset >= table.next_offset:  # a letter that no redrive has reached yet
        return State.DEAD
    return None


def change(
    table: LeaseTable,
    caller: object,
    settle: Iterable[Range],
    reopen: Iterable[Range],
    now: float,
    *,
    count_hidden: Callable[[int, int], int] = _no_hidden_offsets,
    is_redrive: bool = False,
) -> None:
    """Settle records regardless of who holds them, and reopen settled ones.

    Records to which the change does not apply are skipped. `caller` gets a `Changed` once this is stored.
    `count_hidden`: as in `describe`. `is_redrive`: reopen a message only once for each of its deaths.
    """
    settled = _settle(table, OffsetSet(settle))
    asked = OffsetSet(reopen)
    reopenable = _unfinished if is_redrive or table.is_closed else _uncancelled
    reopened = _reopen(table, reopenable(table, asked))
    if is_redrive and reopened:
        table.changes.mark_redriven(reopened, table.log_start)
    count = sum(end - start - count_hidden(start, end) for start, end in reopened)
    table.changes.answer_when_stored(Changed(caller, settled, count))
    table.records.look_ahead(now)


def count_reopenable(
    table: LeaseTable, ranges: Iterable[Range], count_hidden: Callable[[int, int], int]
) -> int | None:
    """Return how many of these records `change` would reopen; None in a dead-letter topic."""
    if table.is_closed:
        return None
    records = _uncancelled(table, OffsetSet(ranges))
    records.discard(0, table.log_start)
    records.discard(table.next_offset, OFFSET_MAX)
    settled = (part for asked in records for part in table.progress.settled_in(*asked))
    return sum(end - start - count_hidden(start, end) for start, end in settled)


def retry_now(
    table: LeaseTable, offsets: Iterable[int], now_ms: int, *, only_failed: bool = True
) -> tuple[int, list[int]]:
    """End the delays of records, and skip all other records (rule Q24). Without `only_failed`, that includes
    the delays of released records, and in an order the waits for tokens.

    Return how many waits have ended, and the offsets to pass again once the pending steps are stored.
    """
    retried = 0
    unstored = []
    for offset in offsets:
        entry = table.changes.latest_redelivery(offset)
        if entry is None or entry.is_out or entry.is_cancelled or (only_failed and not entry.failures):
            continue
        is_delayed = entry.limit is None and entry.due_ms > now_ms
        # No slot is granted early, since others rely on their limit.
        needs_only_token = entry.is_parked and entry.limit is not None and entry.limit.slots == SLOTS_MAX
        awaits_token = needs_only_token and table.is_in_order and not only_failed
        if not (is_delayed or awaits_token):
            continue
        if table.changes.is_unstored(offset) or table.records.is_waking(offset):
            unstored.append(offset)
        elif is_delayed:
            table.records.make_due(offset, entry)
            retried += 1
        elif offset in table.parked:
            table.records.grant_token(offset, entry)
            retried += 1
    return retried, unstored


def skip_failed(table: LeaseTable, offsets: Iterable[int]) -> tuple[int, list[int]]:
    """Let the records die that have failed for good and have kept their place (rule Q26). Return as
    `retry_now`.
    """
    skipped = 0
    unstored = []
    for offset in offsets:
        entry = table.changes.latest_redelivery(offset)
        if entry is None or entry.is_cancelled or not awaits_operator(entry.due_ms):
            continue
        if table.changes.is_unstored(offset) or table.records.is_waking(offset):
            unstored.append(offset)
        else:
            table.records.take_out(offset)
            table.outcomes.make_dead(
                Death(Range(offset, offset + 1), entry.failures, entry.reason), entry.deaths
            )
            skipped += 1
    return skipped, unstored


def without_redriven(table: LeaseTable, records: Sequence[Range]) -> Sequence[Range]:
    """Leave out the dead letters that are being redriven.

    A purge lists letters first and settles them afterwards, and a redrive may have come in between
    (rule Q10).
    """
    if not table.is_closed:
        return records
    not_redriven = OffsetSet(records)
    settled = OffsetSet(table.changes.settled_in(Range(0, table.next_offset)))
    not_redriven.discard(0, table.next_offset)
    for asked in records:
        for part in settled.within(*asked):
            not_redriven.add(*part)
    for part in (each for step in table.changes.unstored_steps() for each in step.reopened):
        not_redriven.discard(*part)
    return list(not_redriven)


def begin(table: LeaseTable, caller: object, offset: int) -> None:
    """Make a new group begin at this offset, whenever its first worker connects (rule Q11).

    Nothing changes for a group that has begun. `caller` gets a `Changed` once this is stored.
    """
    settled = 0
    if table.is_new:
        settled = _settle(table, OffsetSet([(0, offset)]))
    table.changes.answer_when_stored(Changed(caller, settled, 0))


def _settle(table: LeaseTable, records: OffsetSet) -> int:
    """Settle the unsettled ones of these records, and return how many those were. Changes `records`."""
    changes = table.changes
    progress = table.progress
    records.discard(table.high_watermark, OFFSET_MAX)
    if table.is_closed:
        return _finish_dead_letters(table, records)
    records.discard(0, progress.head)
    for offset in table.letters.offsets():  # their letters may be produced already, so they are left alone
        records.discard(offset, offset + 1)
    cancelled = _cancel_held(table, records) if table.is_in_order else 0
    unsettled = OffsetSet(part for asked in records for part in progress.cover_unsettled(*asked))
    count_rejected = table.hidden_counter(_no_hidden_offsets)
    count = sum(progress.count_unsettled(*part) - count_rejected(*part) for part in unsettled)
    for part in unsettled:
        changes.settle(part)
    table.drop(unsettled)
    return count + cancelled


def _cancel_held(table: LeaseTable, records: OffsetSet) -> int:
    """Cancel the records that somebody may hold, and take them out of `records`. They keep their keys until
    their holders let go, or a later message would run beside them (rule Q7). Return how many were not
    cancelled before.
    """
    changes = table.changes
    started = [table.possibly_started_offsets(worker) for worker in table.workers.values()]
    count = 0
    for offset in sorted(among(possibly_held(table), records)):
        records.discard(offset, offset + 1)
        if offset not in changes.cancelled:
            count += 1
            entry = changes.latest_redelivery(offset) or NEVER_LEASED
            changes.mark_cancelled(offset, entry, may_finish=any(offset in it for it in started))
    return count


def _finish_dead_letters(table: LeaseTable, records: OffsetSet) -> int:
    """Mark dead letters as finished, whether or not they were reopened. Return how many."""
    changes = table.changes
    records.discard(0, table.log_start)
    unfinished = _unfinished(table, records)
    for part in unfinished:  # a step reopens after it settles, which would undo this
        changes.undo_reopening(part)
    if unfinished:
        _settle_up_to(table, max(part.end for part in unfinished))
        changes.finish_dead_letters(unfinished)
        table.drop(unfinished)
    return unfinished.count


def _unfinished(table: LeaseTable, records: OffsetSet) -> OffsetSet:
    """Leave out the records that are finished, even if that is not stored yet."""
    unfinished = OffsetSet(part for each in records for part in table.progress.finished.missing(*each))
    for part in (each for step in table.changes.unstored_steps() for each in step.finished):
        unfinished.discard(*part)
    return unfinished


def _uncancelled(table: LeaseTable, records: OffsetSet) -> OffsetSet:
    """Leave out the records that are cancelled, even if that is not stored yet."""
    cancelled = table.progress.cancelled.copy()
    for part in (each for step in table.changes.unstored_steps() for each in step.cancelled):
        cancelled.add(*part)
    return OffsetSet(part for each in records for part in cancelled.missing(*each))


def _reopen(table: LeaseTable, records: OffsetSet) -> OffsetSet:
    """Reopen the settled ones of these records, and return them. Changes `records`."""
    changes = table.changes
    progress = table.progress
    records.discard(0, table.log_start)
    # A record that was never leased is not reopened; it is leased when its turn comes.
    # In a dead-letter topic, any committed letter can be reopened.
    end = table.high_watermark if table.is_closed else table.next_offset
    records.discard(end, OFFSET_MAX)
    if not records:
        return records
    if table.is_closed:
        _settle_up_to(table, max(part.end for part in records))
    reopened = OffsetSet(part for asked in records for part in progress.settled_in(*asked))
    being_reopened = [step.reopened for step in changes.unstored_steps()]
    repeated = [part for settled in reopened for others in being_reopened for part in others.within(*settled)]
    for part in repeated:
        reopened.discard(*part)
    for part in reopened:
        changes.reopen(part)
    return reopened


def _settle_up_to(table: LeaseTable, end: int) -> None:
    """In a dead-letter topic, count the records before `end` as settled: only reopened ones are leased."""
    if end > table.next_offset:
        closed = Range(table.next_offset, end)
        table.changes.close(closed)
        table.drop(OffsetSet([closed]))


# --- what is where ------------------------------------------------------------------------------------


def is_all_blocked(table: LeaseTable, now_ms: int) -> bool:
    """Whether the order is strict, and the first record awaits a retry."""
    first = table.changes.latest_redelivery(table.progress.head)
    is_strict = table.is_strictly_ordered
    first_awaits_retry = first is not None and first.due_ms > now_ms
    return is_strict and first_awaits_retry


def _unsettled_end(table: LeaseTable, end: int | None = None) -> int:
    """Return the offset after the last record that can be unsettled for the group."""
    last = table.next_offset if table.is_closed else table.high_watermark
    return last if end is None else min(last, end)


def _held_and_waiting(table: LeaseTable, now_ms: int) -> tuple[dict[int, str], list[int]]:
    """Return the worker of each leased record by offset, and the sorted offsets that await a retry, or wait
    behind a record that does.
    """
    waiting = {*_offsets_awaiting_retry(table, now_ms), *table.blocked_successors(now_ms)}
    return holders_by_offset(table), sorted(waiting)


def holders_by_offset(table: LeaseTable) -> dict[int, str]:
    """Return the worker that holds each record, by offset. The name is empty for a receipt.

    After a change of leader, a record counts as held only once its worker has reclaimed it, because most
    doubtful records were never leased.
    """
    held = dict.fromkeys(table.receipts.offsets(), "")
    for name, worker in table.workers.items():
        for lease in worker.held.values():
            held |= dict.fromkeys((offset for part in lease.left for offset in range(*part)), name)
    return held


def possibly_held(table: LeaseTable) -> set[int]:
    """Return the records that somebody holds, or that a worker of an earlier leader may hold."""
    doubtful = table.doubtful if table.awaits_earlier_workers else ()
    return {*holders_by_offset(table), *(at for part in doubtful for at in range(*part))}


def _offsets_awaiting_retry(table: LeaseTable, now_ms: int) -> list[int]:
    """Return the sorted offsets of the open records whose next attempt is not due yet."""
    entries = {
        offset: entry
        for offset, entry in table.progress.redeliveries.items()
        if table.records.awaits_lease(offset) or offset in table.doubtful
    }
    for step in table.changes.unstored_steps():
        entries |= step.redeliveries
    return sorted(
        offset
        for offset, entry in entries.items()
        if entry.due_ms > now_ms and not (entry.is_out or entry.is_dead)
    )


def _offsets_not_ready(table: LeaseTable, *parts: Iterable[int]) -> OffsetSet:
    """Return the offsets in `parts`, plus those that are settled by a step that is not stored yet."""
    not_ready = OffsetSet((offset, offset + 1) for part in parts for offset in sorted(part))
    for step in table.changes.unstored_steps():
        for records in step.settled:
            not_ready.add(*records)
    return not_ready


def _count_reasons(progress: Progress) -> dict[str, int]:
    """Count dead and failed records by reason. Reasons beyond the REASONS_MAX commonest count together."""
    counts = Counter(progress.dead)
    redeliveries = progress.redeliveries.values()
    for reasons_of_page in progress.deferred.reasons_by_page():
        counts.update(reasons_of_page)
    counts.update(
        entry.reason[:REASON_CHARACTERS_MAX] for entry in redeliveries if entry.failures and not entry.is_out
    )
    reasons = dict(counts.most_common(REASONS_MAX))
    others = counts.total() - sum(reasons.values())
    if others:
        reasons[OTHER_REASONS] = reasons.get(OTHER_REASONS, 0) + others
    return reasons


def _list_in_state(
    table: LeaseTable, state: State, now_ms: int, start: int, *, has_failed: bool
) -> Iterator[Listed]:
    """Yield the records in this state from `start` on, in the order of offsets, without deferred ones.

    With `has_failed`, the caller wants only records that have failed, and others may be left out.
    """
    progress = table.progress
    held, waiting = _held_and_waiting(table, now_ms)
    letters = table.letters.offsets()
    offsets: Iterable[int] = ()
    match state:
        case State.LEASED:
            offsets = sorted(held)
        case State.WAITING:
            offsets = waiting
        case State.DEAD if table.has_letters:
            offsets = sorted(letters)
        case State.DEAD:
            offsets = _closed_letters(table, max(start, table.log_start))
        case State.READY if has_failed:  # failed records are a few among millions
            busy = _offsets_not_ready(table, held, waiting, letters)
            offsets = (at for at in sorted(progress.redeliveries) if at not in busy and progress.is_open(at))
        case State.READY:
            busy = _offsets_not_ready(table, held, waiting, letters)
            parts = _accepted_parts(table, max(start, progress.head), _unsettled_end(table))
            offsets = (at for part in parts for at in _offsets_in_neither(part, progress.passed, busy))
    for offset in offsets:
        if offset >= start:
            entry = table.changes.latest_redelivery(offset) or Redelivery(0)
            shown_due_ms = entry.due_ms if entry.due_ms > now_ms else 0
            yield Listed(offset, entry.failures, entry.reason, shown_due_ms, held.get(offset, ""))


def _accepted_parts(table: LeaseTable, start: int, end: int) -> Iterator[Range]:
    """Yield a range without what the queue's filter rejects, or has yet to judge."""
    if table.filter_verdicts is not None:
        end = min(end, table.filter_verdicts.end)
        while (part := next(table.filter_verdicts.rejected(start, end), None)) is not None:
            yield Range(start, part.start)
            start = table.filter_verdicts.first_accepted(part.end)
    if start < end:
        yield Range(start, end)


def _closed_letters(table: LeaseTable, first: int) -> Iterator[int]:
    """Yield the dead letters that are neither reopened nor finished, from offset `first` on.

    This is lazy, so one page of a listing costs only its own length, however many letters were redriven.
    """
    progress = table.progress
    open_end = _unsettled_end(table)
    for start, end in progress.finished.missing(first, table.high_watermark):
        # Three zones: before the head, among the reopened letters, and beyond all that were reopened.
        yield from range(start, min(end, progress.head))
        for part in progress.settled_in(max(start, progress.head), min(end, open_end)):
            yield from range(*part)
        yield from range(max(start, progress.head, open_end), end)


def _offsets_in_neither(records: Range, first: OffsetSet, second: OffsetSet) -> Iterator[int]:
    for part in first.missing(*records):
        for left in second.missing(*part):
            yield from range(*left)
