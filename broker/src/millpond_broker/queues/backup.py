"""Reads what a backup needs of work queues, and restores records and queues from a backup.

Records are appended at the offsets that they had, so that committed offsets and the states of queues still
fit. Only topics with the setting `restoring` take such records, and those topics are closed to everybody
else. A standby's topics take them from its mirror, and stay open for reading (rule M2).

`rpc/backup.py` calls both classes.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from typing import Final, NamedTuple

from millpond.wire.companions import DEAD_LETTERS
from millpond.wire.errors import (
    BrokerNotReady,
    CorruptBatch,
    InvalidRequest,
    MillpondError,
    OperationTimeout,
    StorageFailed,
    StorageFull,
)
from millpond.wire.jobs import is_queue_of_app
from millpond.wire.known_lines import KnownLines
from millpond.wire.records.frame import FRAME_BYTES
from millpond_broker.core.cluster.internal_topics import check_not_internal
from millpond_broker.core.metadata.image import STAGING_ID_PREFIX
from millpond_broker.core.queues.machine import Key, Loaded, LoadProgress, ReadProgress, StoreProgress
from millpond_broker.core.queues.messages import Answer, Request, decode_head, decode_piece, reply_parts
from millpond_broker.core.queues.pending_dead_letters import LettersOnTheirWay, letters_on_their_way
from millpond_broker.core.queues.progress import Change
from millpond_broker.core.queues.restoring import RestoreSteps
from millpond_broker.core.queues.saving import count_failures, failures_if_workers_die
from millpond_broker.core.replication.leader import Acks
from millpond_broker.metadata.acting import acting_since, check_acting
from millpond_broker.queues.dispatcher import Handover
from millpond_broker.queues.dispatchers import Dispatchers
from millpond_broker.queues.transfers import MORE, split_part
from millpond_broker.replication import deletion
from millpond_broker.replication.partition import Bounds, Partition, WaitingCaller
from millpond_broker.replication.replica_manager import ReplicaManager
from millpond_broker.storage.replica import parse_restored

BATCHES_MAX: Final = 1000
"""The maximum number of batches in one request, which take a few milliseconds to append."""
WAIT_SECONDS_MAX: Final = 60.0
"""How long a request waits for the disk and the replicas, whatever its own deadline."""
SYNC_POLL_SECONDS: Final = 0.002
"""The time between two checks of a log that is being synced."""
JOINED_PARTS_MAX: Final = 64
JOINED_BYTES: Final = 4096
"""Parts that are mostly references are joined, until they have this size or there are JOINED_PARTS_MAX."""
UNFINISHED_MAX: Final = 64
"""How many states may await their next part. Beyond that, the restore of the oldest begins again."""


class Part(NamedTuple):
    """Some lines of a queue's state. Only the first part has the fields after `rest`."""

    lines: bytes
    rest: bytes
    """The continuation line with which the next part is read (see `transfers.py`); empty after the last."""
    end: int = 0
    """The first offset that was never leased."""
    high_watermark: int = 0
    """The state is about the records before this offset, as the leader of `leader_epoch` had them."""
    leader_epoch: int | None = None
    letters: LettersOnTheirWay | None = None


class Saving:
    """Passes a queue's state from its coordinator to a backup, without unpacking its deferred messages.

    All methods raise as `Queues.ask`.
    """

    def __init__(
        self,
        partitions: ReplicaManager,
        read_part: Callable[[ReadProgress, bytes], Awaitable[bytes]],
        dispatchers: Dispatchers,
        now_ms: Callable[[], int],
    ) -> None:
        self._partitions = partitions
        self._read_part = read_part
        self._dispatchers = dispatchers
        self._now_ms = now_ms

    async def first(self, key: Key) -> Part:
        """Return the first part of a group's progress in a partition that this broker leads, as it is now.

        In a queue of tasks, each attempt that may be running counts as lost.
        """
        group, topic_id, number = key
        partition = self._partitions.find(bytes.fromhex(topic_id), number)
        _, leader = partition.leading()
        # The leases come first: one that ends meanwhile is then either among them, or in the stored state.
        failures = {}
        table = self._dispatchers.running(group, partition.topic_id, number)
        if table is not None and is_queue_of_app(partition.name.topic.removesuffix(DEAD_LETTERS)):
            failures = failures_if_workers_die(table)
        rest, lines = split_part(await self._read_part(ReadProgress(key, history=partition.history()), b""))
        state, pages = decode_head(lines.split(b"\n"))
        progress = state.progress
        if failures:
            count_failures(progress, failures)
            lines = b"\n".join([*reply_parts(state), *pages])
        committed = max(leader.high_watermark, leader.epoch_start)
        end = max(progress.leased_to, progress.head)
        return Part(lines, rest, end, committed, leader.config.leader_epoch, letters_on_their_way(progress))

    def has_committed(self, topic_id: bytes, number: int, producer_id: int, sequence: int) -> bool:
        """Whether a partition that this broker leads has committed the batch with this sequence number. Its
        producer must send one batch at a time. Raises as `Partition.offsets`.
        """
        partition = self._partitions.find(topic_id, number)
        bounds, _ = partition.offsets(None, is_committed=False)
        log, _ = partition.leading()
        return log.producers.has_reached(producer_id, sequence, bounds.high_watermark)

    async def more(self, key: Key, rest: bytes, known: KnownLines) -> Part:
        """Return the next part. If the transfer was dropped, raises InvalidRequest: a retry cannot help."""
        if rest.startswith(MORE):  # the coordinator would take anything else for a request
            with suppress(BrokerNotReady):
                parts = []
                for _ in range(JOINED_PARTS_MAX):
                    rest, lines = split_part(await self._read_part(ReadProgress(key), rest))
                    parts.append(known.shortened(lines))
                    if not rest or parts[-1] == lines or sum(map(len, parts)) >= JOINED_BYTES:
                        break
                    await asyncio.sleep(0)
                return Part(b"\n".join(filter(None, parts)), rest)
        group, _, _ = key
        raise InvalidRequest(reason=f"reading the state of queue {group!r} was interrupted; begin again")

    async def whole(self, key: Key, bytes_max: int) -> Part:
        """Return all parts as one. Raises InvalidRequest if they are larger than `bytes_max`."""
        first = await self.first(key)
        data = bytearray(first.lines)
        rest = first.rest
        while rest and len(data) <= bytes_max:
            await asyncio.sleep(0)
            rest, lines = split_part(await self._read_part(ReadProgress(key), rest))
            if lines:
                data += b"\n" + lines
        if len(data) > bytes_max:
            group, _, _ = key
            raise InvalidRequest(reason=f"queue {group!r} is too large for this client: use a newer millpond")
        return first._replace(lines=bytes(data), rest=b"")


@dataclass(slots=True)
class _Unfinished:
    """A queue's state that is being restored."""

    steps: RestoreSteps
    load: int
    step: int = 0
    """The number of the latest step that was sent to the coordinator."""
    next_part: int = 0


class Restoring:
    """Writes a backup's records and queue states into the partitions that this broker leads."""

    def __init__(
        self,
        partitions: ReplicaManager,
        ask: Callable[[Request], Awaitable[Answer]],
        dispatchers: Dispatchers,
        now_ms: Callable[[], int],
    ) -> None:
        """`ask` sends a request to a queue's coordinator."""
        self._partitions = partitions
        self._ask = ask
        self._dispatchers = dispatchers
        self._now_ms = now_ms
        self._unfinished: dict[Key, _Unfinished] = {}

    # --- records --------------------------------------------------------------------------------------

    async def append(self, topic_id: bytes, number: int, log_end: int, batches: bytes) -> Bounds:
        """Append batches, unless the log ends elsewhere than at `log_end`.

        Returns the log's bounds once every in-sync replica has everything. Raises InvalidRequest for a topic
        that is not being restored, CorruptBatch, OperationTimeout, and the errors of a producer's append.
        """
        return await self.append_parts(topic_id, number, log_end, [batches] if batches else [])

    async def append_parts(
        self, topic_id: bytes, number: int, log_end: int, parts: Iterable[bytes]
    ) -> Bounds:
        """Like `append`, for several runs of batches. Each is appended only directly after the one before."""
        async with _deadline():
            for batches in parts:
                next_end = await self._append_at(topic_id, number, log_end, batches)
                if next_end is None:
                    break
                log_end = next_end
                await asyncio.sleep(0)
            return await _wait_until_committed(self.find_partition(topic_id, number))

    async def _append_at(self, topic_id: bytes, number: int, log_end: int, batches: bytes) -> int | None:
        """Append the batches, and return the new log end; or None if the log does not end at `log_end`."""
        while True:
            partition = self.find_partition(topic_id, number)
            if partition.bounds().log_end != log_end:
                return None
            if self._append(partition, batches):
                return partition.bounds().log_end
            await self._partitions.background_writer.written(partition)

    async def trim(self, topic_id: bytes, number: int, before_offset: int) -> Bounds:
        """Delete a standby's committed records before an offset. Otherwise like `append`."""
        partition = self.find_partition(topic_id, number)
        if not self._is_for_mirror(partition):
            raise InvalidRequest(reason="only the mirror of a standby can trim while it restores")
        deletion.trim_mirrored(partition, before_offset)
        async with _deadline():
            return await _wait_until_committed(partition)

    def _append(self, partition: Partition, data: bytes) -> bool:
        """Append the batches and return True; or return False if the log has to write something first."""
        log, leader = partition.leading()
        batches = parse_restored(data, leader.config.leader_epoch)
        if len(batches.headers) > BATCHES_MAX:
            raise InvalidRequest(
                reason=f"{len(batches.headers)} batches in a request; {BATCHES_MAX} are allowed"
            )
        if batches.bounds.base_offset < log.log_end:
            raise InvalidRequest(reason=f"the log ends at {log.log_end}, after {batches.bounds.base_offset}")
        leader.check_in_sync(has_lease=self._partitions.has_lease())
        try:
            if not log.prepare_replica(batches):
                return False
            log.append_replica(batches)
        except StorageFull as error:
            raise partition.handle_write_error(log, error) from None
        except (StorageFailed, CorruptBatch) as error:
            self._handle_log_failure(partition, error)
            raise
        partition.written_bytes += len(data) + FRAME_BYTES * len(batches.headers)
        partition.note_restored(log.log_end)
        partition.note_arrival(batches.bounds.base_offset, is_new=False)
        self._partitions.request_sync(partition)
        partition.advance()
        return True

    async def begin(self, topic_id: bytes, number: int, offset: int) -> Bounds:
        """Make an empty log start at `offset`; leave any other as it is. Otherwise like `append`."""
        partition = self.find_partition(topic_id, number)
        log, leader = partition.leading()
        if log.log_start == log.log_end < offset:
            leader.check_in_sync(has_lease=self._partitions.has_lease())
            try:
                log.skip_to(offset)
            except (StorageFailed, StorageFull) as error:
                self._handle_log_failure(partition, error)
                raise
            leader.begin_at(offset)
            partition.rebuild_key_index()
            partition.advance()
        async with _deadline():
            await self._partitions.background_writer.written(partition)
            return await _wait_until_committed(partition)

    def find_partition(self, topic_id: bytes, number: int) -> Partition:
        """Return a partition that this broker leads, if the current call may restore it at this instant."""
        check_acting()
        partition = self._partitions.find(topic_id, number)
        partition.leading()  # raises unless this broker leads the partition
        if not (partition.options.is_restoring or self._is_for_mirror(partition)):
            raise InvalidRequest(reason=f"topic {partition.name.topic!r} is not being restored")
        return partition

    def _is_for_mirror(self, partition: Partition) -> bool:
        """Whether the current call is that of a standby's mirror, and the partition one that it fills."""
        is_filled = partition.options.is_mirrored or partition.topic_id.startswith(STAGING_ID_PREFIX)
        return is_filled and acting_since() is not None

    def _handle_log_failure(self, partition: Partition, error: MillpondError) -> None:
        partition.fail(error)
        self._partitions.request_sync(partition)  # this also schedules the repair of failed logs

    # --- work queues ----------------------------------------------------------------------------------

    async def restore_progress(
        self, key: Key, data: bytes, part: int, *, has_more: bool, dead_offsets: Sequence[int]
    ) -> int | None:
        """Store one part of a queue's state: some of the lines that `Saving` returned. The messages at
        `dead_offsets`, which come with the last part, are settled.

        Returns the number of the part that is needed next, which is 0 if the restore has to begin again; or
        None once the progress is restored. Raises InvalidRequest, UnsupportedFormat, and the errors of `ask`.
        """
        _, topic_id, number = key
        partition = self.find_partition(bytes.fromhex(topic_id), number)
        if has_more and dead_offsets:
            raise InvalidRequest(reason="only the last part of a queue's state can have dead_offsets")
        lines = data.split(b"\n")
        state = self._unfinished.pop(key, None)  # after any failure, the restore begins again
        if part == 0:
            with _checking():
                saved, lines = decode_head(lines)
                steps = RestoreSteps(saved, partition.bounds().log_end, self._now_ms())
            loaded = await self._load(key, partition)
            if loaded.progress.leased_to:  # only the last step of a restore sets it
                return None
            state = _Unfinished(steps, loaded.load)
            await self._store(key, state, steps.first())
        elif state is None or part not in (state.next_part, state.next_part - 1):
            return 0
        if part == state.next_part:  # otherwise this part is stored, and was resent after a lost answer
            for line in lines:
                with _checking():
                    changes = state.steps.of_piece(decode_piece(line))
                await self._store(key, state, changes)
                await asyncio.sleep(0)
            if not has_more:
                with _checking():
                    last = state.steps.last()
                await self._store(key, state, [*state.steps.settling(dead_offsets), last])
                return None
        state.next_part = part + 1
        self._unfinished[key] = state
        if len(self._unfinished) > UNFINISHED_MAX:
            del self._unfinished[next(iter(self._unfinished))]
        return state.next_part

    async def _store(self, key: Key, state: _Unfinished, changes: Iterable[Change]) -> None:
        for change in changes:
            check_acting()
            state.step += 1
            await self._ask(StoreProgress(key, state.load, state.step, change))

    async def _load(self, key: Key, partition: Partition) -> Loaded:
        check_not_internal(partition.topic_id)
        log, leader = partition.leading()
        loaded = await self._ask(LoadProgress(key, *partition.history()))
        assert isinstance(loaded, Loaded), "it was a request to load"
        # As if the records had been leased and settled in this leadership.
        group, _, _ = key
        self._dispatchers.hand_over(leader, group, Handover(unleased_from=log.log_end, is_quiet=True))
        return loaded


@contextmanager
def _checking() -> Iterator[None]:
    """Report a malformed state as InvalidRequest."""
    try:
        yield
    except (ValueError, TypeError, LookupError) as error:
        raise InvalidRequest(reason=f"this is not the state of a work queue: {error!r}") from None


@asynccontextmanager
async def _deadline() -> AsyncIterator[None]:
    try:
        async with asyncio.timeout(WAIT_SECONDS_MAX):
            yield
    except TimeoutError:
        raise OperationTimeout(what="storing restored records", timeout=WAIT_SECONDS_MAX) from None


async def _wait_until_committed(partition: Partition) -> Bounds:
    """Wait until every in-sync replica has the whole log, and return its bounds. It has no timeout."""
    _, leader = partition.leading()
    answer = WaitingCaller(asyncio.get_running_loop().create_future())
    if not leader.wait(partition.bounds().log_end, Acks.ALL, answer):
        await answer.done
    # With flush=interval, committed records need not be synced yet. A trim would then leave them in the log.
    while partition.leading()[0].durable_end < leader.high_watermark:  # noqa: ASYNC110 - syncs tell nobody
        await asyncio.sleep(SYNC_POLL_SECONDS)
    # In a log without records, only the log start says where it goes on. The followers must have that too,
    # or the next leader would begin again at 0.
    await partition.wait_until_isr_trimmed(partition.bounds().log_start)
    return partition.bounds()
