"""Runs one state machine on one internal partition, for as long as this broker leads it in one epoch.

The host loads the state from the partition's log, appends events the way producers' batches are appended, and
releases replies at the high watermark. Everything runs on the event loop. `core/coordination.py` defines the
order of these steps. The invariants are:

    no request is served before the state is loaded (rule H6)
    no reply or effect leaves before the events that it depends on are committed (rule H4)
    a host and its machine are never used in a later leader epoch (rule H5)

The coordinators in `groups/`, `queues/`, `schedules/`, `schemas/` and `transactions/` each own a host.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from copy import copy
from typing import Final, Protocol

from millpond._platform.background import give_way
from millpond.wire.errors import (
    BrokerNotReady,
    CoordinatorLoading,
    CorruptBatch,
    MillpondError,
    NotLeader,
    Outcome,
)
from millpond.wire.records.batch import decode_batch
from millpond.wire.records.compacted import is_lost
from millpond_broker.core.backoff import Backoff
from millpond_broker.core.coordination import (
    SNAPSHOTS,
    Coordinator,
    CoordinatorCall,
    SnapshotRule,
    StateMachine,
    is_snapshot_due,
    slices,
)
from millpond_broker.core.coordinator_log import StoredState, event_batch, snapshot_batch
from millpond_broker.core.replication.leader import Acks
from millpond_broker.metadata.acting import check_acting
from millpond_broker.observe.logs import event
from millpond_broker.replication import deletion
from millpond_broker.replication.partition import Partition
from millpond_broker.system import Clock
from millpond_broker.ticks import event_or_tick, next_tick

_log: Final = logging.getLogger(__name__)

READ_BYTES: Final = 256 << 10
"""How much is read at a time while loading: about a millisecond's work."""
TURN_SECONDS: Final = 0.02
"""The time after which loading yields to the event loop."""
LOAD_BACKOFF: Final = Backoff.fixed(1.0)
"""The pause after a load that failed with a retriable error."""
SNAPSHOT_SECONDS: Final = 1.0
"""How often the host checks whether a snapshot is due, while events are being appended."""
SEGMENT_SECONDS: Final = 10.0
"""How often an idle host checks whether its log's first segment is too old, which takes hours."""
WAITING_MAX: Final = 20_000
"""The most replies that may wait to be committed. With so many, nothing is being committed, and further
requests are refused.
"""


class Caller(Protocol):
    """Something that waits for the answer to a request."""

    def answer(self, reply: object) -> None:
        """Receive the reply, which may be a MillpondError. Called once, and must not make a request."""


class Reply:
    """A `Caller` whose reply can be awaited with `wait`."""

    def __init__(self) -> None:
        self._done: asyncio.Future[object] = asyncio.get_running_loop().create_future()

    def answer(self, reply: object) -> None:
        if not self._done.done():  # the task that waited may have been cancelled
            self._done.set_result(reply)

    async def wait(self) -> object:
        """Return the reply, or raise it if it is an error. The caller sets the deadline."""
        reply = await self._done
        if isinstance(reply, MillpondError):
            raise reply
        return reply


class MachineHost:
    """Runs a state machine on a partition that this broker leads.

    `run` is the host's task, and ends with the leadership.
    """

    def __init__(
        self,
        partition: Partition,
        machine: StateMachine,
        *,
        clock: Clock,
        has_lease: Callable[[], bool],
        feature_level: Callable[[], int],
        on_effects: Callable[[Sequence[object]], None] = lambda _effects: None,
        snapshots: Sequence[SnapshotRule] = SNAPSHOTS,
    ) -> None:
        """`machine`: a new, empty machine. `feature_level`: returns the cluster's feature level.
        `on_effects`: receives the effects of each request once the request is committed.
        """
        self.partition: Final = partition
        self.machine: Final = machine
        self.leader: Final = partition.leading()[1]
        self._clock = clock
        self._has_lease = has_lease
        self._feature_level = feature_level
        self._on_effects = on_effects
        self._snapshots = snapshots
        self._coordinator: Coordinator | None = None
        """Serves the requests. None until the state is loaded, and again once `run` has ended."""
        self._waiting = 0
        """How many replies wait to be committed."""
        self._error: MillpondError = CoordinatorLoading(reason="it has only just taken over")
        """The error that requests get while `_coordinator` is None."""
        self._moved = asyncio.Event()
        """Set when the partition changes. It is never cleared: `wake` replaces it with a new event."""
        self._appended = asyncio.Event()
        self._may_need_snapshot = asyncio.Event()
        self._event_bytes = self._snapshot_bytes = 0
        """The size of the events since the last snapshot, and the size of that snapshot."""
        self._begins_anew = False
        """Whether the stored state is lost and the machine began empty, until a snapshot has stored that."""
        self._wanted_start = 0
        """An erasure waits until the log is trimmed up to this offset."""

    @property
    def is_leading(self) -> bool:
        """Whether this broker still leads the partition, in the leader epoch of this host."""
        return self.partition.leader is self.leader

    @property
    def _is_loss_accepted(self) -> bool:
        """Whether an administrator has accepted, in this leadership, that the state is lost (rule H6)."""
        return self.partition.damage.loss_accepted_by is self.leader

    def check_serving(self) -> None:
        """Raise unless the host is serving.

        Raises NotLeader, CoordinatorLoading, the error with which loading failed, or BrokerNotReady if the
        broker has lost its lease (rule 39).
        """
        if not self.is_leading:
            self.partition.leading()  # raises, unless this broker was elected again
            raise CoordinatorLoading(reason="it has only just taken over")
        if self._coordinator is None:
            raise copy(self._error)
        if not self._has_lease():  # another broker may lead by now
            raise BrokerNotReady(reason="no controller answers this broker")

    def fail(self, error: MillpondError) -> None:
        """Set the error that requests get from now on. The host does not serve again in this leadership."""
        self._error = error

    # --- requests -------------------------------------------------------------------------------------

    def serve(self, calls: Sequence[CoordinatorCall]) -> None:
        """Carry out requests, as `Coordinator.serve` does. Also raises as `check_serving` and `check_acting`.

        Each `CoordinatorCall.caller` is a `Caller`, which is answered once the outcome is committed, or None.
        """
        self.check_serving()
        check_acting()
        assert self._coordinator is not None, "it serves"
        if self._waiting >= WAITING_MAX:
            raise BrokerNotReady(reason=f"{self._waiting} requests wait for replicas")
        self._coordinator.serve(calls, self._clock.now_ms())
        self._waiting += len(calls)
        self._send_committed_replies()

    async def ask(self, request: object) -> object:
        """Serve one request and return the reply, or raise the reply if it is an error.

        The caller sets the deadline, after which the outcome is unknown (rule H4).
        """
        reply = Reply()
        self.serve([CoordinatorCall(reply, request)])
        return await reply.wait()

    def _append(self, events: Sequence[bytes]) -> int:
        """Append events as one batch, if there are any, and return the log end."""
        log, leader = self.partition.leading()
        assert leader is self.leader, "it was checked in this step"
        if events:
            self.partition.produce(event_batch(events, self._clock.now_ms()), Acks.ALL, None)
            self._event_bytes += sum(map(len, events))
            self._appended.set()
            self._may_need_snapshot.set()
        return log.log_end

    async def next_change(self) -> None:
        """Wait until a request changes the machine's state. The change may not be committed yet."""
        self._appended.clear()  # harmless for other tasks that wait: the next `set` wakes them too
        await self._appended.wait()

    def _send_committed_replies(self) -> None:
        assert self._coordinator is not None, "it serves"
        for answer in self._coordinator.committed(self.leader.high_watermark):
            self._waiting -= 1
            _answer_caller(answer.caller, answer.reply)
            if answer.effects:
                self._on_effects(answer.effects)

    # --- the partition --------------------------------------------------------------------------------

    def wake(self) -> None:
        """Implement `Watcher`: called when the high watermark has moved, or the leadership has ended."""
        self._moved.set()
        self._moved = asyncio.Event()

    async def _wait_for_partition_change(self) -> None:
        moved = self._moved
        self.partition.watch(self)
        await moved.wait()

    async def run(self, serving: Callable[[], Awaitable[None]] | None = None) -> None:
        """Load the state, and serve until the leadership ends.

        `serving` is the owner's own work. It starts once the state is loaded, and is cancelled at the end.
        """
        try:
            if not await self._load():
                return
            async with asyncio.TaskGroup() as tasks:
                owned = [tasks.create_task(self._write_snapshots_when_due(), name="snapshots")]
                if serving is not None:
                    owned.append(tasks.create_task(_run(serving), name="serving"))
                while self.is_leading:
                    self._send_committed_replies()
                    await self._wait_for_partition_change()
                for task in owned:
                    task.cancel()
        finally:
            self.partition.unwatch(self)
            self._fail_pending_requests()

    def _fail_pending_requests(self) -> None:
        """Fail the pending requests with an unknown outcome: this host will never learn it (rule H5)."""
        coordinator = self._coordinator
        self._coordinator = None
        if coordinator is not None:
            name = self.partition.name
            for caller in coordinator.lost():
                _answer_caller(
                    caller, NotLeader(topic=name.topic, partition=name.partition, outcome=Outcome.UNKNOWN)
                )

    # --- loading (rule H6) ----------------------------------------------------------------------------

    async def _load(self) -> bool:
        """Load the state, and return whether that succeeded. Retries after a retriable error.

        Returns False if the leadership ended first, or if a new host has to try again.
        """
        while self.is_leading:
            try:
                began = self._clock.monotonic()
                if not await self._restore():
                    return False
            except MillpondError as error:
                self._error = error
                event(_log, logging.ERROR, "not_loaded", log=str(self.partition.name), error=str(error))
                if not error.retriable:
                    await self._wait_until_loss_is_accepted()
                    return False  # if the leadership lasts, `Coordinators` starts a new host
                await asyncio.sleep(LOAD_BACKOFF.fixed_s)
            else:
                self._coordinator = Coordinator(self.machine, self._append, self._feature_level)
                seconds = round(self._clock.monotonic() - began, 3)
                event(_log, logging.DEBUG, "loaded", log=str(self.partition.name), seconds=seconds)
                return True
        return False

    async def _wait_until_loss_is_accepted(self) -> None:
        """Wait until an administrator accepts the loss of the state, or the leadership ends.

        If the load failed although the loss was accepted already, only the end of the leadership helps.
        """
        was_accepted = self._is_loss_accepted
        while self.is_leading and self._is_loss_accepted == was_accepted:
            with suppress(TimeoutError):
                async with asyncio.timeout(LOAD_BACKOFF.fixed_s):
                    await self._wait_for_partition_change()

    async def _restore(self) -> bool:
        """Apply the log's contents. Return False if the leadership ended first."""
        stored = await self._read_stored_state()
        if stored is None or not await self._apply_stored_state(stored):
            return False
        self._event_bytes = stored.event_bytes
        self._snapshot_bytes = stored.snapshot_bytes
        return True

    async def _read_stored_state(self) -> StoredState | None:
        """Wait until the whole log is committed, and read it. Return None if the leadership ended first."""
        while self.is_leading and not self.leader.can_report_offsets:
            await self._wait_for_partition_change()
        if not self.is_leading:
            return None
        log, _ = self.partition.leading()
        # The log end is past the start of the epoch if an earlier host has failed in this leadership.
        end = log.log_end
        while self.is_leading and self.leader.high_watermark < end:
            await self._wait_for_partition_change()
        stored = StoredState(log.log_start)
        offset = log.log_start
        stored.lost_to = max(log.hole_ends, default=0)
        time_slice = TimeSlice(self._clock)
        while self.is_leading and offset < end:
            has_yielded = await self.partition.preloader.wait(offset, READ_BYTES)
            if has_yielded and not self.is_leading:
                break
            for stored_batch in self.partition.read(offset, READ_BYTES):
                stored.add(decode_batch(stored_batch.batch))
                offset = stored_batch.batch.header.next_offset
                if is_lost(stored_batch.batch.header):
                    stored.lost_to = max(stored.lost_to, offset)
            await time_slice.over()
        return stored if self.is_leading else None

    async def _apply_stored_state(self, stored: StoredState) -> bool:
        """Apply the stored events to the machine, and return whether this broker still leads.

        If a part of the state is lost, this raises CorruptBatch, unless an administrator has accepted the
        loss. The machine then stays empty.
        """
        if stored.lacks_beginning:
            if not self._is_loss_accepted:
                raise CorruptBatch(reason=self._recovery_advice(stored.lost_to))
            self._begins_anew = True
            return self.is_leading
        time_slice = TimeSlice(self._clock)
        codec = self.machine.codec
        for record in stored.records():
            self.machine.apply(codec.decode(record))
            await time_slice.over()
        return self.is_leading

    def _recovery_advice(self, lost_to: int) -> str:
        topic, number = self.partition.name
        start = self.partition.bounds().log_start
        what = f"begins at {start}"
        if lost_to:
            what = f"has lost records before {lost_to}"
        return (
            f"{topic}-{number} {what}, without a complete snapshot. To go on without the"
            f" state that is lost: millpond topic trim {topic} --partition {number} --before {start}"
        )

    # --- snapshots (rule H7) --------------------------------------------------------------------------

    def trim_obsolete(self, _topic_ids: Collection[bytes]) -> int:
        """Have all events so far trimmed soon, for an erasure from these topics (rule E5). Return the log
        start that is then reached. Raises as `Partition.leading`.
        """
        self._wanted_start = self.partition.bounds().log_end
        self._may_need_snapshot.set()
        return self._wanted_start

    async def _write_snapshots_when_due(self) -> None:
        written_at = self._clock.monotonic()
        while True:
            self._may_need_snapshot.clear()
            age_s = self._clock.monotonic() - written_at
            has_grown = is_snapshot_due(self._event_bytes, self._snapshot_bytes, age_s, self._snapshots)
            try:
                if self._begins_anew or has_grown or self._must_drop_obsolete():
                    await self._write_snapshot()
                    self._begins_anew = False
                    written_at = self._clock.monotonic()
            except MillpondError as error:  # the next attempt starts from scratch
                event(_log, logging.INFO, "no_snapshot", log=str(self.partition.name), error=str(error))
                self._may_need_snapshot.set()
            await next_tick(SNAPSHOT_SECONDS)
            # If time alone will make a snapshot due, keep checking. Otherwise sleep until events come.
            becomes_due_with_age = is_snapshot_due(
                self._event_bytes, self._snapshot_bytes, math.inf, self._snapshots
            )
            if not becomes_due_with_age:
                await event_or_tick(self._may_need_snapshot, SEGMENT_SECONDS)

    def _must_drop_obsolete(self) -> bool:
        """Whether a snapshot is due however small the log is: for an erasure, or since its first segment is
        old.

        The trim after that snapshot takes obsolete records off the disk (rule H7).
        """
        log = self.partition.log
        if log is None:
            return False
        return log.log_start < self._wanted_start or log.has_outlived_segment(self._clock.now_ms())

    async def _write_snapshot(self) -> None:
        """Write a snapshot slice by slice while the machine serves, and trim the log once it is committed."""
        log, _ = self.partition.leading()
        taken_at = log.log_end
        snapshot_slices = slices(self.machine)
        size = 0
        replaced_bytes = self._event_bytes
        for records in snapshot_slices:
            self._append_snapshot_batch(snapshot_batch(taken_at, records, self._clock.now_ms()))
            size += sum(map(len, records))
            await give_way()
        end_marker = snapshot_batch(taken_at, (), self._clock.now_ms())
        end = self._append_snapshot_batch(end_marker)
        self._event_bytes -= replaced_bytes  # the events that came between the slices still count
        self._snapshot_bytes = size
        while self.leader.high_watermark < end:
            await self._wait_for_partition_change()
        deletion.trim(self.partition, taken_at)

    def _append_snapshot_batch(self, batch: bytes) -> int:
        """Append a batch of a snapshot, and return the log end. Raises if this host's leadership is over."""
        log, leader = self.partition.leading()
        if leader is not self.leader:
            raise CoordinatorLoading(reason="it has only just taken over")
        self.partition.produce(batch, Acks.ALL, None)
        return log.log_end


class TimeSlice:
    """Yields to the event loop after every TURN_SECONDS of work."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._began = clock.monotonic()

    async def over(self) -> None:
        """Yield if the time slice is used up. Call this between two steps of work."""
        if self._clock.monotonic() - self._began >= TURN_SECONDS:
            await asyncio.sleep(0)
            self._began = self._clock.monotonic()


async def _run(serving: Callable[[], Awaitable[None]]) -> None:
    """Wrap `serving` in a coroutine, which `create_task` needs."""
    await serving()


def _answer_caller(caller: object, reply: object) -> None:
    if caller is not None:
        assert hasattr(caller, "answer"), "callers are told"
        caller.answer(reply)
