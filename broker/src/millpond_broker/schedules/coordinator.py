"""The coordinators of scheduled messages, and the broker's entry point to them (rules S1 and S2).

A `ScheduleCoordinator` serves the requests for one partition of `__scheduled`. It stores the messages with
`schedules.log`, and `schedules.dispatcher` produces them when they are due.

`features` runs `Schedules`, and `rpc.schedules` passes clients' requests to it.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from operator import itemgetter
from typing import Final, NamedTuple

from millpond.wire.companions import TO_BE_REPLACED
from millpond.wire.errors import (
    BrokerNotReady,
    InvalidRequest,
    MillpondError,
    UnknownPartition,
    UnknownTopic,
)
from millpond.wire.jobs import is_follow_up
from millpond.wire.records.batch import Producer
from millpond.wire.schedules import MadeId, made_id, partition_of
from millpond_broker.coordinators.internal_producer import InternalProducer
from millpond_broker.coordinators.topic import Coordinators
from millpond_broker.core.backoff import Backoff
from millpond_broker.core.cluster.internal_topics import SCHEDULED, check_not_internal
from millpond_broker.core.coordination import CoordinatorCall
from millpond_broker.core.metadata.image import TopicImage
from millpond_broker.core.queues.priorities import check_priority
from millpond_broker.core.schedules.due_index import Entry, due_ms_of, instant, target_of
from millpond_broker.core.schedules.events import CODEC, Cancelling, Opened
from millpond_broker.core.schedules.machine import Produce, Release, Remove, Schedule, ScheduleMachine
from millpond_broker.core.schedules.messages import NEW, NORMAL, Message, decode_message, encode_message
from millpond_broker.core.schedules.requests import (
    NewMessage,
    validated_message,
)
from millpond_broker.core.schedules.runs import CLOCKS_DIFFER_MS, corrected_run, run_after
from millpond_broker.metadata.acting import acting_since
from millpond_broker.metadata.proposer import Proposing
from millpond_broker.observe.logs import event
from millpond_broker.observe.metrics import Gauge
from millpond_broker.replication.partition import Partition
from millpond_broker.replication.replica_manager import ReplicaManager
from millpond_broker.schedules.delays_ahead import DelaysAhead, with_start_of_delay
from millpond_broker.schedules.dispatcher import Dispatcher
from millpond_broker.schedules.log import ScheduledLog, StoredMessage, WaitingPage
from millpond_broker.schedules.throttle import BacklogThrottle
from millpond_broker.system import Clock, chore

_log: Final = logging.getLogger(__name__)

APPLY_BACKOFF: Final = Backoff.fixed(1.0)
"""The pause after the staged batches of a committed transaction could not be applied."""
REQUEST_MESSAGES_MAX: Final = 200
"""The most messages in one request, which becomes one batch of the log. Reading a message back reads its
whole batch.
"""

LIST_MAX: Final = 10_000
"""The maximum number of messages in one listing."""

SCAN_MAX: Final = 1000
SCAN_BYTES_MAX: Final = 8 << 20
"""The most messages, and bytes of them, that one step of a scan reads."""

Position = tuple[int, ...]
"""A place in the order of all scheduled messages, at which a scan goes on: due time, partition of
`__scheduled`, target and number.
"""

CLOCK_POLL_SECONDS: Final = 1.0
SETTLE_SECONDS: Final = 0.5
"""How long a hold waits for the batches that are on their way. All other due messages wait with it."""
SETTLE_POLL_SECONDS: Final = 0.005


Guard = Callable[[Message], None] | None
"""Raises Forbidden unless the caller may cancel or replace a message. None allows all messages."""


class ScheduledId(NamedTuple):
    """The result of scheduling one message: its id, its due time, and whether it replaced another."""

    id: str
    due_ms: int
    replaced: bool


class Listed(NamedTuple):
    """A scheduled message in a listing. `reason`: why it has not been produced although it is due."""

    id: str
    message: Message
    reason: str


class Held(NamedTuple):
    """The answer to a hold, as `HoldScheduledResponse` describes it."""

    leader_epoch: int
    batches: int
    open: Sequence[Opened]


class RefusedMessage(Exception):
    """Raised when the message at `position` is refused. None of the request's messages was scheduled."""

    def __init__(self, position: int, error: MillpondError) -> None:
        super().__init__(str(error))
        self.position: Final = position
        self.error: Final = error


class ScheduleCoordinator:
    """Serves the scheduled messages of one partition of `__scheduled`. `run` ends with the leadership."""

    def __init__(
        self,
        partition: Partition,
        metadata: Proposing,
        clock: Clock,
        *,
        has_lease: Callable[[], bool],
        internal_producer: InternalProducer,
        new_producer_id: Callable[[], Awaitable[int]],
        throttle: BacklogThrottle,
        produced: Counter[bytes] | None = None,
    ) -> None:
        """`throttle`: shared by this broker's coordinators. `produced`: counts produced messages, by topic
        id.
        """
        self._machine = ScheduleMachine()
        self.host: Final = ScheduledLog(
            partition,
            self._machine,
            clock=clock,
            has_lease=has_lease,
            feature_level=lambda: metadata.image.feature_level,
        )
        if produced is not None:
            self.host.produced = produced
        self._number = partition.name.partition
        self._released_to = 0
        """The log end after the latest release of a committed transaction's batch."""
        self._metadata = metadata
        self._clock = clock
        self._dispatcher = Dispatcher(
            self.host,
            clock=clock,
            image=lambda: metadata.image,
            internal_producer=internal_producer,
            new_producer_id=new_producer_id,
            throttle=throttle,
        )

    async def run(self) -> None:
        """Serve until the leadership ends."""
        await self.host.run(self._serve)

    async def _serve(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(chore(self._clock, self._dispatcher.run), name="producing")
            tasks.create_task(chore(self._clock, self._watch_clock), name="clock")
            delays = DelaysAhead(self.host, self._clock, self._dispatcher.wake_if_sooner)
            tasks.create_task(chore(self._clock, delays.run), name="delays")
            tasks.create_task(self._apply_committed_forever(), name="releasing")

    async def _apply_committed_forever(self) -> None:
        while True:
            try:
                await self._apply_committed_batches()
            except MillpondError:  # such as too few in-sync replicas; the batch stays staged
                await asyncio.sleep(APPLY_BACKOFF.fixed_s)
            else:
                await self.host.wait_for_change()

    async def _apply_committed_batches(self) -> None:
        """Release the batches that committed transactions have staged (rule S4). Raises as
        `MachineHost.serve`.

        Every request calls this first, so that it sees the effects of earlier commits.
        """
        while self._machine.staged and (found := self.host.next_committed()) is not None:
            transaction, offset = found
            # While this task waits for the disk, another request may release the batch.
            if await self.host.preload_for_release([offset]) and self.host.next_committed() != found:
                continue
            records = self.host.staged_records(offset)
            replaced = self._offsets_read_for(records)
            if await self.host.preload_for_release(replaced) and self.host.next_committed() != found:
                continue
            request = self._request_for_staged(offset, records)
            self.host.serve([CoordinatorCall(None, Release(transaction, offset, request))])
            self._released_to = self._machine.next_offset
            if isinstance(request, Schedule):
                self._dispatcher.wake_if_sooner(min(message.due_ms for message in request.messages))
            await asyncio.sleep(0)
        self.host.is_release_late = False

    def _offsets_read_for(self, records: Sequence[bytes]) -> Sequence[int]:
        """Return the offsets of the messages that `_request_for_staged` reads."""
        if isinstance(first := CODEC.decode(records[0]), Cancelling):
            named = [(bytes.fromhex(first.topic_id), first.id)]
        else:
            named = [(each.topic_id, each.id) for each in map(decode_message, records) if each.cron]
        return [entry.offset for each in named if (entry := self._machine.find_by_id(*each)) is not None]

    def _request_for_staged(self, offset: int, records: Sequence[bytes]) -> Schedule | Remove:
        """Return the request that a staged batch amounts to in the current state."""
        if isinstance(first := CODEC.decode(records[0]), Cancelling):
            entry = self._machine.find_by_id(bytes.fromhex(first.topic_id), first.id)
            if entry is None or self._read_message(entry).owner not in ("", first.owner):
                return Remove([], [])
            return self._remove_request(entry)
        now_ms = self._clock.now_ms()
        messages = [decode_message(data)._replace(number=at) for at, data in enumerate(records, offset)]
        return Schedule([self._merge_declaration(each, now_ms) if each.cron else each for each in messages])

    async def _watch_clock(self) -> None:
        """Correct cron schedules at the start of the leadership, and whenever the clock is set back, until
        cancelled.

        A clock that was ahead, perhaps the previous leader's, has chosen next runs that are too late by as
        much.
        """
        # Infinite, so that the first round checks all schedules.
        latest_ms = math.inf
        while True:
            now_ms = self._clock.now_ms()
            if now_ms < latest_ms - CLOCKS_DIFFER_MS:
                with suppress(MillpondError):  # the next check tries again
                    for entry in self._machine.recurring_entries():
                        await self.host.partition.preloader.wait(entry.offset)
                        self._correct_next_run(entry, now_ms)
                        await asyncio.sleep(0)
                    latest_ms = now_ms
            else:
                latest_ms = max(latest_ms, now_ms)
            await asyncio.sleep(CLOCK_POLL_SECONDS)

    def _correct_next_run(self, entry: Entry, now_ms: int) -> None:
        """Reschedule the next run if it is later than any clock within the tolerance would have chosen."""
        due_ms = due_ms_of(entry.when)
        if due_ms <= now_ms + CLOCKS_DIFFER_MS or self._machine.pending.find(*entry[:2]) is None:
            return
        message = self._read_message(entry)
        try:
            next_ms = corrected_run(message.cron, message.timezone, message.last_run_ms, due_ms, now_ms)
        except InvalidRequest:  # this broker does not know the message's time zone
            return
        if next_ms is not None:
            where = {"log": str(self.host.partition.name), "id": message.id}
            event(_log, logging.WARNING, "schedule_corrected", **where, due_ms=due_ms, next_ms=next_ms)
            self.host.serve([CoordinatorCall(None, Schedule([message._replace(due_ms=next_ms, number=NEW)]))])
            self._dispatcher.wake_if_sooner(next_ms)

    async def schedule(
        self, producer: Producer, messages: Sequence[NewMessage], guard: Guard = None
    ) -> list[ScheduledId]:
        """Schedule messages, and return once they are durable. A repeated request schedules nothing. Raises
        RefusedMessage, and as `ScheduledLog.schedule`.
        """
        await self._preload_replaced(messages, guard)
        await self._apply_committed_batches()
        found = await self.host.find_earlier_attempt(producer, len(messages))
        if found is None:
            self._check_role()
            self._check_space(messages)
            now_ms = self._clock.now_ms()
            new = [
                self._merge_declaration(each, now_ms) if each.cron else each
                for each in self._accept_messages(messages, guard)
            ]
            found = await self.host.schedule(producer, self._with_free_ids(new))
            self._dispatcher.wake_if_sooner(min(each.due_ms for each in found))
        return self._scheduled_ids(messages, found)

    async def stage(
        self, producer: Producer, messages: Sequence[NewMessage], guard: Guard = None
    ) -> list[ScheduledId]:
        """Stage messages, or one cancellation, in the producer's transaction; they take effect when it
        commits. Raises as `schedule` and `ScheduledLog.stage`.
        """
        await self._preload_replaced(messages, guard)
        await self._apply_committed_batches()
        if len(messages) == 1 and messages[0].is_cancellation:
            return [await self._stage_cancellation(producer, messages[0], guard)]
        found = await self.host.find_earlier_attempt(producer, len(messages))
        if found is None:
            self._check_role()
            self._check_space(messages)
            new = self._with_free_ids(self._accept_messages(messages, guard))
            replaces = [self._machine.find_by_id(each.topic_id, each.id) is not None for each in new]
            first = await self.host.stage(producer, [encode_message(each) for each in new])
            found = [
                StoredMessage(first + at, each.due_ms, replaces[at], each.id) for at, each in enumerate(new)
            ]
        return self._scheduled_ids(messages, found)

    def _with_free_ids(self, messages: Sequence[Message]) -> list[Message]:
        """Call `with_free_ids` for messages that are appended before the next `await`."""
        return self._machine.with_free_ids(messages, self._number, self.host.partition.bounds().log_end)

    def _check_role(self) -> None:
        """Raise ClusterReadOnly unless the cluster takes new messages from the caller (rule M1)."""
        role = self._metadata.image.role
        is_from_mirror = role.is_standby and acting_since() is not None
        if not is_from_mirror:
            role.check_writable()

    def _check_space(self, messages: Sequence[NewMessage]) -> None:
        """Raise StorageFull if the disk has no room for these messages (rule 73).

        Cron schedules count as follow-ups, and not as new work: a worker declares its periodic tasks at its
        start, and has to start on a full disk too. A promotion may use the reserve, which the mirror has left
        to it.
        """
        if self._metadata.image.role.is_standby:
            return
        continues_work = any(each.cron or is_follow_up(each.value) for each in messages)
        size_bytes = sum(len(each.value or b"") for each in messages)
        need = messages[0].need if messages else "new work"  # a request has the messages of one producer
        if need == "new work" and continues_work:
            need = "follow-ups"
        self.host.partition.check_space(size_bytes, need)

    async def _stage_cancellation(self, producer: Producer, named: NewMessage, guard: Guard) -> ScheduledId:
        """Stage the cancellation of a message. The result's `replaced` says whether the message exists
        now.
        """
        is_there = self._machine.find_by_id(named.topic_id, named.id) is not None
        if await self.host.find_earlier_attempt(producer, 1) is None:
            entry = self._machine.find_by_id(named.topic_id, named.id)
            owner = self._checked_owner(entry, guard) or named.owner
            await self.host.stage(producer, [CODEC.encode(Cancelling(named.topic_id.hex(), named.id, owner))])
        return ScheduledId(named.id, 0, is_there)

    def _scheduled_ids(
        self, messages: Sequence[NewMessage], found: Sequence[StoredMessage]
    ) -> list[ScheduledId]:
        return [
            ScheduledId(
                new.stored_id or each.id or str(MadeId(self._number, each.number, each.due_ms)),
                each.due_ms,
                each.replaced,
            )
            for new, each in zip(messages, found, strict=True)
        ]

    def _accept_messages(self, messages: Sequence[NewMessage], guard: Guard) -> list[Message]:
        """Validate new messages, and return them as they are to be stored. Raises RefusedMessage and
        BrokerNotReady.
        """
        if not self._machine.has_room:
            raise BrokerNotReady(reason="this broker has seen too many topics since it became the leader")
        now_ms = self._clock.now_ms()
        limits = self.host.partition.options.limits
        stored = []
        for position, new in enumerate(messages):
            try:
                topic = topic_of(self._metadata, new.topic_id)
                if topic.config.restoring == TO_BE_REPLACED:
                    raise BrokerNotReady(reason=f"topic {topic.name!r} is being restored from a backup")
                if new.stored_id and partition_of(topic.name, new.stored_id) != self._number:
                    raise InvalidRequest(reason=f"id {new.stored_id!r} does not belong to this partition")
                if new.priority != NORMAL:
                    check_priority(self._metadata.image, topic, has_key=new.key is not None)
                message = validated_message(new, topic, now_ms, limits.batch_bytes_max)
                message = with_start_of_delay(message, new, now_ms)
                stored.append(self._with_owner(message, guard))
            except MillpondError as error:
                raise RefusedMessage(position, error) from None
        return stored

    def _with_owner(self, message: Message, guard: Guard) -> Message:
        """Return the message with the owner to store. A message that an administrator replaces keeps its
        owner, whose program declares it again at its next start. Raises Forbidden.
        """
        if guard is None:
            return message
        guard(message)
        before = self._checked_owner(self._machine.find_by_id(message.topic_id, message.id), guard)
        # A staged message will replace whatever has its id at the commit, so the id is already taken.
        claimant = self.host.staged_owner(message.topic_id, message.id) if message.id else ""
        if claimant:
            guard(message._replace(owner=claimant))
        return message._replace(owner=before or claimant or message.owner)

    def _checked_owner(self, entry: Entry | None, guard: Guard) -> str:
        """Return the owner of a message that is to be cancelled or replaced. Raises Forbidden."""
        if entry is None:
            return ""
        message = self._read_message(entry)
        if guard is not None:
            guard(message)
        return message.owner

    def _read_message(self, entry: Entry) -> Message:
        return decode_message(self.host.records([entry.offset])[entry.offset])

    def _merge_declaration(self, message: Message, now_ms: int) -> Message:
        """Merge a cron schedule with its earlier declaration, keeping a run that is due and not yet produced.
        Programs declare their schedules when they start, which may be right after an outage.
        """
        entry = self._machine.find_by_id(message.topic_id, message.id)
        if entry is None:
            return message
        before = self._read_message(entry)
        if not before.cron:
            return message
        if before.last_run_ms:
            message = message.after(before.last_run_ms)
        if before.due_ms <= now_ms:
            return message._replace(due_ms=before.due_ms)
        # The declared run has already been produced: while this declaration was staged, or by a leader whose
        # clock was ahead.
        if message.due_ms <= before.last_run_ms:
            with suppress(InvalidRequest):  # this broker does not know the message's time zone
                return message._replace(
                    due_ms=run_after(message.cron, message.timezone, before.last_run_ms, now_ms)
                )
        return message

    async def cancel(
        self, topic_id: bytes, message_id: str, *, repeated: bool, guard: Guard = None, if_version: str = ""
    ) -> bool:
        """Cancel a message, and return whether there was one. Raises Forbidden, and as `MachineHost.ask`.

        `repeated`: the client retries after a lost response. A recent cancellation of the message then counts
        too. With `if_version`, a message with another version stays.
        """
        await self._preload(topic_id, message_id)
        await self._apply_committed_batches()
        self.host.check_serving()
        while (entry := self._machine.find_by_id(topic_id, message_id)) is not None:
            if entry.offset < self.host.leader.high_watermark:
                self._checked_owner(entry, guard)
                if if_version and if_version != self._read_message(entry).version:
                    return False
                return bool(await self.host.ask(self._remove_request(entry)))
            await self.host.committed(entry.offset + 1)
        made = made_id(message_id)
        was_removed = self._machine.was_removed(topic_id + message_id.encode())
        was_removed |= made is not None and self._machine.was_removed((made.due_ms, made.number))
        if repeated and was_removed:
            await self.host.ask(Produce())  # the earlier removal may not be committed yet
            return True
        return False

    async def _preload_replaced(self, messages: Sequence[NewMessage], guard: Guard) -> None:
        """As `_preload`, for the stored messages that these replace or cancel, where those will have to be
        read.
        """
        for new in messages:
            if new.id and (new.cron or new.is_cancellation or guard is not None):
                await self._preload(new.topic_id, new.id)

    async def _preload(self, topic_id: bytes, message_id: str) -> None:
        """Return when the message with this id, if any, can be read without a wait for the disk."""
        if (entry := self._machine.find_by_id(topic_id, message_id)) is not None:
            await self.host.partition.preloader.wait(entry.offset)

    def _remove_request(self, entry: Entry) -> Remove:
        return Remove([entry], [len(self.host.records([entry.offset])[entry.offset])])

    async def find(self, topic_id: bytes, message_id: str) -> Listed | None:
        """Return the waiting message with this id (rule Q14).

        None means that it was cancelled, is in its topic, or never existed. If an open batch may have the
        message, this waits until that batch is closed.
        """
        await self._preload(topic_id, message_id)
        await self.host.partition.confirm_leadership()
        await self._apply_committed_batches()
        self.host.check_serving()
        batches = self._machine.batches
        is_waiting = self._machine.find_by_id(topic_id, message_id) is not None
        if not is_waiting:  # a batch that is being produced may have it
            for place, batch in [each for each in batches.items() if each[1].may_have(topic_id, message_id)]:
                while place in batches and batches[place].opened.numbers == batch.opened.numbers:
                    await self.host.wait_for_change()
                    self.host.check_serving()
        found = None
        if (entry := self._machine.find_by_id(topic_id, message_id)) is not None:
            message = self._read_message(entry)
            found = Listed(message_id, message, self._dispatcher.reason(entry, message))
        await self.host.committed(self._machine.next_offset)
        return found

    async def hold(self, holder: int, seconds: float) -> Held:
        """Open no batch for `seconds`, and wait briefly for the open ones to be closed (rule 60). 0 ends a
        hold. Raises as `Holds.hold` and `MachineHost.check_serving`.
        """
        host = self.host
        host.check_serving()
        host.holds.hold(holder, seconds)
        if seconds:
            await self._wait_for_open_batches()
        still_open = [batch.opened for batch in self._machine.batches.values()]
        held = Held(host.leader.config.leader_epoch, host.batch_changes, still_open)
        if not host.holds.is_held:
            self._dispatcher.check_now()
        if seconds:
            await host.committed(self._machine.next_offset)  # a backup sees only the committed closings
        else:
            await host.partition.confirm_leadership()  # a successor would have known of no hold
        host.check_serving()
        return held

    async def _wait_for_open_batches(self) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(SETTLE_SECONDS):
                while self._machine.batches:
                    self._dispatcher.check_now()
                    await asyncio.sleep(SETTLE_POLL_SECONDS)

    async def wait_for_committed_transactions(self) -> None:
        """Wait until the effects of all transactions committed so far can be read. Raises as
        `MachineHost.ask`.
        """
        await self._apply_committed_batches()
        self.host.check_serving()
        await self.host.committed(self._released_to)

    async def first_entries(self, topic_id: bytes, limit: int, *, awaits_commits: bool) -> list[Entry]:
        """Return a topic's first messages in order of due time, except those that are being produced."""
        await self._apply_committed_batches()
        self.host.check_serving()
        if awaits_commits:
            await self.host.committed(self._machine.next_offset)
        return self._machine.pending.entries_for_targets(self._machine.targets_of(topic_id), limit)

    def being_produced(self, topic_id: bytes) -> Iterator[Listed]:
        """Yield the messages that are being produced to a closed topic."""
        self.host.check_serving()
        for batch in self._machine.batches.values():
            if batch.opened.topic_id == topic_id.hex():
                for number, offset in batch.offsets.items():
                    message = decode_message(self.host.records([offset])[offset])
                    made = MadeId(self._number, number, message.due_ms)
                    yield Listed(message.id or str(made), message, "its topic is closed")

    async def listed(self, entry: Entry) -> Listed | None:
        """Read a message for a listing. Return None if it was produced or cancelled meanwhile, or is not
        durable yet.
        """
        await self.host.partition.preloader.wait(entry.offset)
        self.host.check_serving()
        offset = self._machine.pending.find(entry.when, entry.number)
        if offset is None or entry.number >= self.host.leader.high_watermark:
            return None
        message = decode_message(self.host.records([offset])[offset])
        made = MadeId(self._number, entry.number, message.due_ms)
        return Listed(message.id or str(made), message, self._dispatcher.reason(entry, message))

    async def entries_after(
        self, after: Position | None, is_wanted: Callable[[bytes], bool], limit: int
    ) -> dict[Position, Entry]:
        """Return the first messages after a position, of the topics whose ids are wanted."""
        await self._apply_committed_batches()
        self.host.check_serving()
        due_ms, partition, target, number = after or (0, -1, 0, 0)
        if partition == self._number:
            start = instant(due_ms, target), number + 1
        else:
            # At the position's due time, the messages of lower partitions come before it, and those of higher
            # ones after it.
            start = instant(due_ms + (self._number < partition), 0), 0
        return {
            (due_ms_of(entry.when), self._number, target_of(entry.when), entry.number): entry
            for entry in self._machine.pending.entries_from(*start, self._wanted_targets(is_wanted), limit)
        }

    async def recent_entries(
        self, end: int, since_ms: int, is_wanted: Callable[[bytes], bool], limit: int
    ) -> Sequence[Entry]:
        """Return the last messages that were first written before the offset `end`, the newest first. Those
        from before `since_ms` may be left out.
        """
        await self.host.partition.preloader.wait_for_time(since_ms)
        await self._apply_committed_batches()
        self.host.check_serving()
        bounds, start = self.host.partition.offsets(since_ms)
        if start is None:
            return []
        if start <= bounds.log_start:  # rewritten messages have lower numbers, and their times are not known
            start = 0
        return self._machine.pending.latest(self._wanted_targets(is_wanted), range(start, end), limit)

    def _wanted_targets(self, is_wanted: Callable[[bytes], bool]) -> set[int]:
        targets = self._machine.targets
        return {each for each in self._machine.pending.counts if is_wanted(targets[each].topic_id)}

    def count(self, counts: dict[bytes, Counter[str]], now_ms: int) -> None:
        """Add to `counts`, by topic id, how many messages wait and how long the first one has been due."""
        pending = self._machine.pending
        targets = self._machine.targets
        for number, waiting in pending.counts.items():
            late = pending.backlog_of(number)
            found = counts.setdefault(targets[number].topic_id, Counter())
            found["pending"] += waiting
            found["due"] += late.due
            found["set_aside"] += late.aside
            if late.first_ms is not None:
                found["late_ms"] = max(found["late_ms"], now_ms - late.first_ms)
        for batch in self._dispatcher.unsent():  # for example, to a partition without a leader
            found = counts.setdefault(bytes.fromhex(batch.opened.topic_id), Counter())
            found["late_ms"] = max(found["late_ms"], now_ms - min(batch.opened.due_ms, default=now_ms))


class Schedules:
    """The coordinators of scheduled messages on this broker. `run` is its task."""

    def __init__(
        self,
        partitions: ReplicaManager,
        metadata: Proposing,
        clock: Clock,
        *,
        broker_id: int,
        internal_producer: InternalProducer,
        new_producer_id: Callable[[], Awaitable[int]],
    ) -> None:
        self._metadata = metadata
        self._clock = clock
        self._produced: Counter[bytes] = Counter()
        throttle = BacklogThrottle()

        def start(partition: Partition) -> ScheduleCoordinator:
            return ScheduleCoordinator(
                partition,
                metadata,
                clock,
                has_lease=partitions.has_lease,
                internal_producer=internal_producer,
                new_producer_id=new_producer_id,
                throttle=throttle,
                produced=self._produced,
            )

        self._coordinators = Coordinators(SCHEDULED, partitions, metadata, start, broker_id)

    async def run(self) -> None:
        """Run this broker's coordinators of scheduled messages until cancelled."""
        await self._coordinators.run()

    async def schedule(
        self, partition: int, producer: Producer, messages: Sequence[NewMessage], guard: Guard = None
    ) -> list[ScheduledId]:
        """Schedule messages. Raises as `ScheduleCoordinator.schedule` and `Coordinators.at`."""
        _check_message_count(messages)
        return await self._coordinator_at(partition).schedule(producer, messages, guard)

    async def stage(
        self, partition: int, producer: Producer, messages: Sequence[NewMessage], guard: Guard = None
    ) -> list[ScheduledId]:
        """Stage messages in a transaction. Raises as `ScheduleCoordinator.stage` and `Coordinators.at`."""
        _check_message_count(messages)
        return await self._coordinator_at(partition).stage(producer, messages, guard)

    async def cancel(
        self,
        partition: int,
        topic_id: bytes,
        message_id: str,
        *,
        repeated: bool,
        guard: Guard,
        if_version: str,
    ) -> bool:
        """Cancel a message, and return whether it existed. Raises as `ScheduleCoordinator.cancel` and
        `Coordinators.at`.
        """
        return await self._coordinator_at(partition).cancel(
            topic_id, message_id, repeated=repeated, guard=guard, if_version=if_version
        )

    async def find(self, partition: int, topic_id: bytes, message_id: str) -> Listed | None:
        """Return a message that waits. Raises as `ScheduleCoordinator.find` and `Coordinators.at`."""
        return await self._coordinator_at(partition).find(topic_id, message_id)

    async def list(self, topic_id: bytes, limit: int, partitions: Collection[int] = ()) -> list[Listed]:
        """Return a topic's `limit` earliest messages at the coordinators that `Coordinators.here` finds.

        A topic that is closed to be deleted lists all that would be lost with it: also the messages that are
        being produced, and those whose commit is under way.
        """
        is_closed = topic_of(self._metadata, topic_id).config.restoring == TO_BE_REPLACED
        if not 1 <= limit <= LIST_MAX:
            raise InvalidRequest(reason=f"the limit must be from 1 to {LIST_MAX}, not {limit}")
        coordinators = [*self._coordinators.here(partitions)]
        entries = [
            (due_ms_of(entry.when), coordinator, entry)
            for coordinator in coordinators
            for entry in await coordinator.first_entries(topic_id, limit, awaits_commits=is_closed)
        ]
        found: list[Listed] = []
        for _, coordinator, entry in sorted(entries, key=itemgetter(0)):
            if len(found) < limit and (listed := await coordinator.listed(entry)) is not None:
                found.append(listed)
                await asyncio.sleep(0)
        for coordinator in coordinators if is_closed else ():
            found += islice(coordinator.being_produced(topic_id), limit)
        return sorted(found, key=lambda each: (each.message.due_ms, each.id))[:limit]

    async def scan(
        self,
        after: Position | None,
        is_wanted: Callable[[bytes], bool],
        limit: int,
        partitions: Collection[int] = (),
    ) -> tuple[dict[Position, Listed], bool]:
        """Return this broker's next messages for the wanted topics, and whether it has more."""
        if not 1 <= limit <= SCAN_MAX or (after is not None and len(after) != 4):
            raise InvalidRequest(
                reason=f"a scan needs a limit from 1 to {SCAN_MAX}, and a position that it gave"
            )
        found: dict[Position, Listed] = {}
        room = SCAN_BYTES_MAX
        # Go on until a message is found: the client can only continue from the position of a message.
        while True:
            entries = {
                position: (coordinator, entry)
                for coordinator in self._coordinators.here(partitions)
                for position, entry in (await coordinator.entries_after(after, is_wanted, limit + 1)).items()
            }
            for position in sorted(entries)[: limit + 1]:
                if len(found) == limit or room <= 0:
                    return found, True
                coordinator, entry = entries[after := position]
                if (listed := await coordinator.listed(entry)) is not None:
                    found[position], room = listed, room - listed.message.size_bytes
                await asyncio.sleep(0)
            if len(entries) <= limit:
                return found, False

    async def scan_recent(
        self, ends: Mapping[int, int], since_ms: int, is_wanted: Callable[[bytes], bool], limit: int
    ) -> tuple[Sequence[Listed], dict[int, int]]:
        """Return the `recent_entries` of each partition in `ends`, and the ends of those that have more."""
        if not 1 <= limit <= SCAN_MAX:
            raise InvalidRequest(reason=f"a scan needs a limit from 1 to {SCAN_MAX}")
        found: list[Listed] = []
        rest = dict(ends)
        room = SCAN_BYTES_MAX
        for partition, end in ends.items():
            coordinator = self._coordinator_at(partition)
            entries = await coordinator.recent_entries(end, since_ms, is_wanted, limit)
            for entry in entries:
                if room <= 0:
                    return found, rest
                rest[partition] = entry.number
                if (listed := await coordinator.listed(entry)) is not None:
                    found.append(listed)
                    room -= listed.message.size_bytes
                await asyncio.sleep(0)
            if len(entries) < limit:
                del rest[partition]
        return found, rest

    async def waiting(self, partition: int, offset: int | None, changed_since: int | None) -> WaitingPage:
        """Return one page of a partition's unproduced messages. Raises as `ScheduledLog.waiting` and
        `Coordinators.at`.
        """
        return await (await self.log_at(partition)).waiting(offset, changed_since)

    async def log_at(self, partition: int) -> ScheduledLog:
        """Return a partition's log, once it has all that transactions have committed. Raises as `waiting`."""
        coordinator = self._coordinator_at(partition)
        await coordinator.wait_for_committed_transactions()
        return coordinator.host

    def hosts(self) -> Iterator[ScheduledLog]:
        """Yield the hosts of the coordinators that serve on this broker."""
        return (coordinator.host for coordinator in self._coordinators.serving())

    async def hold(self, partition: int, holder: int, seconds: float) -> Held:
        """Call `hold` of a partition's coordinator. Also raises as `Coordinators.at`."""
        return await self._coordinator_at(partition).hold(holder, seconds)

    def counts(self) -> dict[bytes, Counter[str]]:
        """Count the messages that this broker coordinates, by topic id."""
        found: dict[bytes, Counter[str]] = {topic_id: Counter() for topic_id in self._produced}
        for coordinator in self._coordinators.serving():
            coordinator.count(found, self._clock.now_ms())
        return found

    def gauges(self) -> Iterator[Gauge]:
        """Yield metrics by topic, of the messages that this broker coordinates."""
        for topic_id, counts in self.counts().items():
            topic = self._metadata.image.topics.get(topic_id)
            if topic is None:
                del self._produced[topic_id]
                continue
            labels = {"topic": topic.name}
            for name in ("pending", "due", "set_aside"):
                yield f"scheduled_{name}", labels, counts[name]
            yield "scheduled_late_seconds", labels, counts["late_ms"] / 1000
            yield "scheduled_posted_total", labels, self._produced[topic_id]

    def _coordinator_at(self, partition: int) -> ScheduleCoordinator:
        if partition >= SCHEDULED.partitions:
            raise UnknownPartition(topic=SCHEDULED.name, partition=partition, partitions=SCHEDULED.partitions)
        return self._coordinators.at(partition)


def _check_message_count(messages: Sequence[NewMessage]) -> None:
    if not 1 <= len(messages) <= REQUEST_MESSAGES_MAX:
        count = f"{len(messages)} messages in a request"
        raise InvalidRequest(reason=f"{count}; 1 to {REQUEST_MESSAGES_MAX} are allowed")


def topic_of(metadata: Proposing, topic_id: bytes) -> TopicImage:
    """Return the topic, if messages can be scheduled for it. Raises UnknownTopic and InvalidRequest."""
    check_not_internal(topic_id)
    topic = metadata.image.topics.get(topic_id)
    if topic is None:
        raise UnknownTopic(topic=topic_id.hex())
    return topic
