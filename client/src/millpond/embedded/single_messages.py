"""Finds, counts, cancels, purges and redrives the messages of embedded groups (rules Q10, Q14 and Q15).

These are the calls of `Queue` that `Admin` has for a cluster. They reach a group's lease tables through
`work_queues`.
"""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from functools import partial
from itertools import islice
from typing import Final, Literal, NamedTuple, Self

from millpond._core.queue_messages import (
    Cancellation,
    MessageState,
    MessageStatus,
    cancellation_of,
    checked_keys,
    newest,
    with_letter,
)
from millpond._core.queue_topics import dead_letter, place_of
from millpond.embedded._places import LETTERS
from millpond.embedded.partition import Partition, RawRecord
from millpond.embedded.work import ASK_SECONDS
from millpond.embedded.work_queues import WorkQueues
from millpond.wire.errors import InvalidConfig, OffsetOutOfRange, OperationTimeout, UnknownGroup
from millpond.wire.ranges import OffsetSet, Range
from millpond.wire.records.batch import Batch
from millpond.wire.records.record import TopicPartition
from millpond.wire.timestamps import milliseconds
from millpond_broker.core.queues import administration, cancelling
from millpond_broker.core.queues.administration import Located, State
from millpond_broker.core.queues.key_search import KeySearch, Log
from millpond_broker.core.queues.lease_table import LeaseTable
from millpond_broker.core.queues.leases import Changed

POLL_SECONDS: Final = 0.01
"""The pause between two checks of whether a handler has stopped, or a dead letter is produced."""
DEAD_LETTER_SECONDS: Final = 10.0
"""How long a listing or a change of dead letters waits for those that are about to be produced."""
PAGE: Final = 1000
"""How many messages are listed at once."""

_Action = Literal["reopen", "settle", "settle if dead"]
_NAMES: Final[Mapping[State, MessageState]] = {
    State.READY: "ready",
    State.LEASED: "leased",
    State.WAITING: "waiting",
    State.DEAD: "dead",
    State.SETTLED: "settled",
}
_LISTED: Final = {name: state for state, name in _NAMES.items() if state is not State.SETTLED}


@dataclass(frozen=True, kw_only=True)
class WorkCounts:
    """The number of a group's messages in each state, returned by `Queue.describe`."""

    ready: int
    """Messages that are available for delivery to a worker."""
    leased: int
    """Messages that workers currently hold."""
    waiting: int
    """Messages that are waiting for their next attempt."""
    dead: int
    """Dead letters. A redriven message counts in its current state instead."""
    expired: int
    """The total number of messages whose `ttl` has expired so far."""


class Filter(NamedTuple):
    """The conditions by which a call selects messages, and the most messages that it selects."""

    since_ms: int | None = None
    reason: str | None = None
    limit: int | None = None
    id: str | None = None
    keys: frozenset[bytes] | None = None

    @classmethod
    def of(
        cls,
        since: int | datetime | None,
        reason: str | None,
        limit: int | None,
        name: str | None = None,
        *,
        keys: Iterable[bytes] | None = None,
    ) -> Self:
        """Check the arguments of a call. Raises InvalidConfig, and as `milliseconds`."""
        if name is not None and place_of(name) is None:
            raise InvalidConfig(key="id", reason=f"{name!r} is not the id of a message, such as queue-0-17")
        if limit is not None and limit < 1:
            raise InvalidConfig(key="limit", reason=f"must be at least 1, not {limit}")
        return cls(
            None if since is None else milliseconds(since, "since"), reason, limit, name, checked_keys(keys)
        )

    def matches(self, message: MessageStatus) -> bool:
        """Whether the message has the key, the id, the reason and the time."""
        if self.keys is not None and message.record.key not in self.keys:
            return False
        is_recent = message.record.timestamp >= (self.since_ms or 0)
        return is_recent and self.id in (None, message.id) and (self.reason or "") in message.reason


class SingleMessages:
    """The calls about the messages of all groups. Thread-safe."""

    def __init__(self, work: WorkQueues) -> None:
        self._work = work
        self._searching = threading.Lock()
        self._searches: dict[tuple[str, int], tuple[int, KeySearch]] = {}
        """The search of each group and place, with the generation of the log that it has read. A truncation
        begins a new generation, and then the search starts again.
        """

    def find(self, group: str, key: bytes) -> MessageStatus | None:
        """Return the message with this key. As on a cluster, the dead letters are searched last."""
        messages = [self._find_at(group, place, key) for place in self._work.sources() if place != LETTERS]
        found = newest([each for each in messages if each is not None])
        is_open = found is not None and found.state not in ("settled", "dead")
        if is_open or LETTERS not in self._work.sources():
            return found
        letter = self._find_at(group, LETTERS, key)
        return with_letter(found, [] if letter is None else [letter])

    def _find_at(self, group: str, place: int, key: bytes) -> MessageStatus | None:
        partition = self._work.sources()[place]
        table = self._work.read(group, place, lambda table: table)
        record = None
        with self._searching:
            generation, search = self._searches.get((group, place), (-1, KeySearch(group)))
            if generation != partition.log.generation:
                search = KeySearch(group)
                self._searches[group, place] = partition.log.generation, search
            while True:
                start, _ = partition.bounds()
                log = Log(partition.log.partition, start, partition.readable_end, partial(_read, partition))
                try:
                    record = next((each for each in search.search(key, log, table) if each is not None), None)
                    break
                except OffsetOutOfRange:
                    if partition.bounds()[0] == start:  # otherwise retention has removed records meanwhile
                        raise
        if record is None:
            return None
        locate = partial(administration.locate, offset=record.offset, now_ms=_now_ms())
        return _status_of(record, self._work.read(group, place, locate), place)

    def cancel(self, group: str, key: bytes, wait_s: float) -> Cancellation | None:
        """Cancel the message with this key, and wait up to `wait_s` for its handler to end."""
        found = self.find(group, key)
        until = time.monotonic() + wait_s
        is_cancelled = False
        while found is not None:
            cancel = partial(_cancel, found.record.offset)
            state, has_effect, never_ran = self._work.change(group, self._place_of(found), cancel)
            is_cancelled = is_cancelled or has_effect
            if state == "settled" and not is_cancelled and found.state != "settled":
                found = self.find(group, key)  # it may be a dead letter by now
            elif state == "leased" and time.monotonic() < until:
                time.sleep(POLL_SECONDS)
            else:
                return cancellation_of(state, is_cancelled=is_cancelled, never_ran=never_ran)
        return None

    def retry_now(self, group: str, key: bytes) -> None:
        """End the retry delay or the snooze of the message with this key, if it has one."""
        found = self.find(group, key)
        offsets = [] if found is None else [found.record.offset]
        while found is not None and offsets:  # again if its failure was not stored yet
            retry = partial(administration.retry_now, offsets=offsets, now_ms=_now_ms(), only_failed=False)
            _, offsets = self._work.change(group, self._place_of(found), retry)

    def redrive_newest(self, group: str, key: bytes) -> None:
        """Redrive the newest message with this key if it is dead."""
        deadline = time.monotonic() + ASK_SECONDS
        while (found := self.find(group, key)) is not None and found.state == "dead":
            if (place := self._place_of(found)) == LETTERS:
                self._reopen(group, OffsetSet([(found.record.offset, found.record.offset + 1)]))
                return
            if time.monotonic() >= deadline:
                raise OperationTimeout(what=f"producing the dead letter of {found.id}", timeout=ASK_SECONDS)
            # This empty change starts the group if necessary, and a running group produces its dead letters.
            self._work.change(group, place, lambda _table: None)
            time.sleep(POLL_SECONDS)

    def redrive_all(self, group: str, wanted: Filter, dry_run: bool) -> int:
        """Redrive the dead letters that match, and return how many that were."""
        found = self._select(group, ["dead"], wanted).values()
        return sum(offsets.count if dry_run else self._reopen(group, offsets) for offsets in found)

    def _reopen(self, group: str, offsets: OffsetSet) -> int:
        with self._work.letters.keeping(offsets) as left:
            return self._change(group, LETTERS, left, "reopen")

    def purge(self, group: str, state: MessageState | None, wanted: Filter, dry_run: bool) -> int:
        """Settle the messages that match, and return how many that were."""
        found = self._select(group, ["ready", "leased", "waiting"] if state is None else [state], wanted)
        if dry_run:
            return sum(offsets.count for offsets in found.values())
        action: _Action = "settle if dead" if state == "dead" else "settle"
        count = sum(self._change(group, place, offsets, action) for place, offsets in found.items())
        self._work.trim_letters()
        return count

    def _change(self, group: str, place: int, offsets: OffsetSet, action: _Action) -> int:
        count = 0
        left = iter(offsets)
        while page := list(islice(left, PAGE)):
            count += self._work.change(group, place, partial(_change, page, action))
        return count

    def _select(self, group: str, states: Sequence[MessageState], wanted: Filter) -> dict[int, OffsetSet]:
        """Return the offsets of the messages that match, by place."""
        # A change would create the group, and retention would then keep messages for it.
        if not self._work.knows(group):
            raise UnknownGroup(group=group)
        if "dead" in states:
            self._wait_for_letters(group)
        found: dict[int, OffsetSet] = {}
        for place, message in islice(self._matching(group, states, wanted, {}), wanted.limit):
            found.setdefault(place, OffsetSet()).add(message.record.offset, message.record.offset + 1)
        return found

    def _wait_for_letters(self, group: str) -> None:
        """Wait for the letters of the messages that are dead now, which a listing would miss (rule Q9)."""
        until = time.monotonic() + DEAD_LETTER_SECONDS
        for place in self._work.sources():
            dying = self._work.read(group, place, _dying)
            while dying and time.monotonic() < until:
                time.sleep(POLL_SECONDS)
                # `change` starts the group if necessary, and a running group produces its dead letters.
                dying &= self._work.change(group, place, _dying)

    def _place_of(self, found: MessageStatus) -> int:
        return next(at for at, each in self._work.sources().items() if each.log.partition == found.record[:2])

    def count(self, group: str, wanted: Filter) -> WorkCounts:
        """Count a group's messages that match. `expired` counts all, since those are no longer listed."""
        counts = self._count_all(group)
        if wanted == Filter():
            return counts
        states = Counter[str](each.state for _, each in self._matching(group, list(_LISTED), wanted, {}))
        return replace(counts, **{state: states[state] for state in _LISTED})

    def _count_all(self, group: str) -> WorkCounts:
        describe = partial(administration.describe, now_ms=_now_ms())
        found = {place: self._work.read(group, place, describe) for place in self._work.sources()}
        dead = sum(each.dead for each in found.values())
        # A redriven letter counts in its present state, and not as dead.
        if (letters := found.get(LETTERS)) is not None:
            dead -= letters.finished
            if self._work.letters.has_deleted:  # the totals include letters that were deleted
                dead = min(dead, self._count_remaining_letters(group))
            dead -= letters.ready + letters.leased + letters.waiting
        return WorkCounts(
            ready=sum(each.ready for each in found.values()),
            leased=sum(each.leased for each in found.values()),
            waiting=sum(each.waiting for each in found.values()),
            dead=max(0, dead),
            expired=sum(each.expired for each in found.values()),
        )

    def _count_remaining_letters(self, group: str) -> int:
        """Count the unfinished dead letters. One that is being produced may count twice."""
        dying = sum(len(self._work.read(group, place, _dying)) for place in self._work.sources())
        produced = self._work.letters.offsets_of(group)
        for part in self._work.read(group, LETTERS, lambda table: list(table.progress.finished)):
            produced.discard(*part)
        return dying + produced.count

    def peek(
        self, group: str, state: MessageState, wanted: Filter, after: Mapping[TopicPartition, int]
    ) -> list[MessageStatus]:
        """Return the first messages of each log in this state, which share the limit, sorted by time."""
        if state == "dead" and not after:
            self._wait_for_letters(group)
        found = islice(self._matching(group, [state], wanted, after), wanted.limit)
        return sorted((message for _, message in found), key=lambda each: each.record.timestamp)

    def recent(
        self, group: str, state: MessageState, ends: Mapping[str, int] | None, since_ms: int
    ) -> tuple[list[MessageStatus], dict[str, int] | None]:
        """Return the last messages in this state before each log's offset in `ends`, by default its end.
        Those from before `since_ms` may be left out. Also return the next `ends`, if there may be more.
        """
        found: list[MessageStatus] = []
        rest = {}
        for place, partition in self._work.sources().items():
            name = str(place)
            end = partition.readable_end if ends is None else ends.get(name, 0)
            oldest = next(self._list_at(group, place, _LISTED[state], partition.offset_at(since_ms), 1), None)
            if oldest is None or oldest.record.offset >= end:
                continue
            first = max(oldest.record.offset, end - PAGE)
            for message in self._list_at(group, place, _LISTED[state], first, PAGE):
                if message.record.offset >= end:
                    break
                found.append(message)
            if first > oldest.record.offset:
                rest[name] = first
        return found, rest or None

    def _matching(
        self, group: str, states: Sequence[MessageState], wanted: Filter, after: Mapping[TopicPartition, int]
    ) -> Iterator[tuple[int, MessageStatus]]:
        """Yield the messages that match, each with its place. It takes one from each log in turn."""
        for state in states:
            if state not in _LISTED:
                raise InvalidConfig(key="state", reason=f"{state!r} is not one of {', '.join(_LISTED)}")
        lists = [
            (
                place,
                self._list_at(
                    group, place, _LISTED[state], after.get(log.log.partition, 0), wanted.limit or PAGE
                ),
            )
            for state in states
            for place, log in self._work.sources().items()
            if place == LETTERS or state != "dead"
        ]
        while lists:
            place, messages = lists.pop(0)
            if (message := next(filter(wanted.matches, messages), None)) is not None:
                yield place, message
                lists.append((place, messages))

    def _list_at(
        self, group: str, place: int, state: State, start: int, size: int
    ) -> Iterator[MessageStatus]:
        partition = self._work.sources()[place]
        records = dict[int, RawRecord]()
        listing = partial(administration.list_records, state=state, now_ms=_now_ms())
        listing = partial(listing, end=partition.readable_end)  # a purge must not follow producers for ever
        while page := self._work.read(group, place, partial(listing, start=start, limit=min(size, PAGE))):
            for listed in page:
                if listed.offset not in records and listed.offset >= start:
                    records = {each.offset: each for each in partition.read_remaining(listed.offset, 1)}
                    if not records:
                        return
                    # The records before this offset were deleted.
                    start = min(records)
                record = records.get(listed.offset)
                if record is not None and (place != LETTERS or _is_letter_of(record, group)):
                    yield _status_of(record, Located(state, listed), place)
            start = max(start, page[-1].offset + 1)
            size = PAGE


def _read(partition: Partition, offset: int, bytes_max: int) -> list[Batch]:
    with partition.lock:
        return [each.batch for each in partition.log.read(offset, bytes_max, partition.readable_end)]


def _cancel(offset: int, table: LeaseTable) -> tuple[MessageState, bool, bool]:
    """Cancel a message. Return its state, whether the call had an effect, and whether the message
    never ran.
    """
    has_effect = cancelling.cancel(table, offset, _now_ms())
    state = administration.locate(table, offset, _now_ms()).state
    return _NAMES[state], has_effect, offset in table.changes.never_ran


def _change(records: Sequence[Range], action: _Action, table: LeaseTable) -> int:
    reopens = action == "reopen"
    if action == "settle if dead":
        records = administration.without_redriven(table, records)
    administration.change(
        table, None, [] if reopens else records, records if reopens else [], time.monotonic()
    )
    # `Group.ask` answers the caller, so the table's own answer is taken out.
    answer = table.changes.withdraw_answer()
    assert isinstance(answer, Changed), "it was just added"
    return answer.settled + answer.reopened


def _dying(table: LeaseTable) -> set[int]:
    """Return the offsets of the messages that are dead, but whose dead letters are not written yet."""
    return set(table.letters.offsets())


def _is_letter_of(record: RawRecord, group: str) -> bool:
    return (letter := dead_letter(record)) is not None and letter.group == group


def _status_of(record: RawRecord, located: Located, place: int) -> MessageStatus:
    listed = located.listed
    letter = dead_letter(record) if place == LETTERS else None
    if letter is not None and located.state is State.DEAD:
        listed = listed._replace(failures=letter.attempts, reason=letter.reason)
    return MessageStatus(
        id=f"{record.topic}-{record.partition}-{record.offset}" if letter is None else letter.id,
        state=_NAMES[located.state],
        attempts=listed.failures,
        reason=listed.reason,
        due=listed.due_ms or None,
        worker=listed.worker,
        record=record,
        has_begun=located.has_begun,
        is_parked=located.is_parked,
        is_cancelled=located.is_cancelled,
    )


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
