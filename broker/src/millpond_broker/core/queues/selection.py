"""Selects a queue's messages for an administrator (rule Q27).

`queues/selections.py` reads the records that a selection needs, and calls this module for their states.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterator
from typing import Literal, NamedTuple, TypeAlias

from millpond.wire.companions import DEAD, EXPIRES
from millpond.wire.ranges import Range
from millpond.wire.selections import Selection
from millpond_broker.core.queues.administration import (
    Listed,
    State,
    ended_state,
    holders_by_offset,
    is_all_blocked,
    open_blockers,
)
from millpond_broker.core.queues.key_search import Message
from millpond_broker.core.queues.lease_table import LeaseTable
from millpond_broker.core.queues.placement.record_keys import order_key
from millpond_broker.core.queues.progress import NEVER_LEASED

Action: TypeAlias = Literal["purge", "retry", "skip"]


def has_wait(selection: Selection, found: Selected) -> bool:
    """Whether a message waits as the selection requires."""
    if selection.only_failed and not found.listed.failures:
        return False
    return found.is_blocking or not selection.only_blocking


def has_record(selection: Selection, message: Message, table: LeaseTable, now_ms: int) -> bool:
    """Whether a record fits the selection, whatever its state."""
    if selection.keys is not None and message.key not in selection.keys:
        return False
    if not selection.dead_letters_of:
        return State.SETTLED not in selection.states or _may_run_again(message, table, now_ms)
    group, *origin = (_fact_of(message, name) for name in ("group", "partition", "offset"))
    has_origin = selection.origin is None or origin == [*map(str, selection.origin)]
    return group == selection.dead_letters_of and has_origin


class Selected(NamedTuple):
    """A message and its state."""

    state: State
    listed: Listed
    is_limited: bool = False
    """Whether it waits for a token or a slot."""
    is_paused: bool = False
    """Whether it is the first that the pause of its key holds back."""

    @property
    def is_blocking(self) -> bool:
        return bool(self.listed.due_ms) or self.is_limited or self.is_paused


class Moment:
    """Tells the states of records at one time. Ask for each key's records in the order of their offsets."""

    def __init__(self, table: LeaseTable, now_ms: int) -> None:
        self._table = table
        self._now_ms = now_ms
        self._holders = holders_by_offset(table)
        self._is_all_blocked = is_all_blocked(table, now_ms)
        self._is_blocked: dict[bytes | None, bool] = {}

    def of(self, offset: int, key: bytes | None = None, letter: Listed | None = None) -> Selected:
        """`letter`: the failure that the record reports, if it is a dead letter."""
        table = self._table
        if (ended := ended_state(table, offset)) is not None:
            return Selected(ended, letter or Listed(offset))
        entry = table.changes.latest_redelivery(offset) or NEVER_LEASED
        listed = Listed(offset, entry.failures, entry.reason)
        if entry.is_dead:
            return Selected(State.DEAD, listed)
        if offset in self._holders:
            return Selected(State.LEASED, listed._replace(worker=self._holders[offset]))
        is_paused = False
        if key is not None and key not in self._is_blocked:
            is_paused = order_key(key) in table.settings.paused_keys
            self._is_blocked[key] = is_paused or table.is_key_blocked(order_key(key), self._now_ms)
        if entry.due_ms > self._now_ms and not entry.is_out:
            return Selected(State.WAITING, listed._replace(due_ms=entry.due_ms), is_paused=is_paused)
        state = State.WAITING if self._is_all_blocked or self._is_blocked.get(key) else State.READY
        return Selected(state, listed, table.is_in_order and entry.is_parked, is_paused)


def failure_in(letter: Message) -> Listed:
    """Return the failure that a dead letter reports."""
    attempts = _fact_of(letter, "attempts")
    return Listed(letter.offset, int(attempts) if attempts.isdecimal() else 0, _fact_of(letter, "reason"))


def _fact_of(letter: Message, name: str) -> str:
    return letter.headers.get(DEAD + name, b"").decode(errors="replace")


def _may_run_again(message: Message, table: LeaseTable, now_ms: int) -> bool:
    """Whether a settled message has not expired, and the queue's filter accepts it."""
    if not table.has_letters:
        return True
    expires_ms = message.headers.get(EXPIRES, b"")
    if (expires_ms.isdigit() and int(expires_ms) <= now_ms) or 0 < table.ttl_ms < now_ms - message.timestamp:
        return False
    verdicts = table.filter_verdicts
    return verdicts is None or verdicts.filter.accepts([message.key], [message.headers])[0]


def blocking_offsets(table: LeaseTable, offsets: Range, now_ms: int) -> Iterator[list[int]]:
    """Yield the records that wait for a time, or in an order for a limit, in parts. The table may change
    between two parts.
    """
    deferred = table.progress.deferred
    opened = sorted((at for at in open_blockers(table, now_ms) if at in offsets), reverse=True)
    for page in sorted(deferred.page_starts):
        if deferred.page_of(offsets.start) <= page < offsets.end:
            not_due = [at for at in deferred.not_due_in_page(page, now_ms) if at in offsets]
            earlier = []
            while opened and deferred.page_of(opened[-1]) <= page:
                earlier.append(opened.pop())
            yield list(heapq.merge(earlier, not_due))
    yield opened[::-1]
