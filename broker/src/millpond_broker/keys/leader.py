"""Serves the keys of one partition that this broker leads: reads, waits, conditional writes and expiry.

Each request is decided at once against the index, which has applied the whole log. Its results are then held
until the records that they depend on are committed, and the followers have shown that this broker still leads
(rules K2 and K3). Everything runs on the event loop, and nothing awaits.

`keys.service` makes a `PartitionKeys` for each leadership. Requests come from `keys.stream`, and from the
owners of jobs in `jobs`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from copy import copy
from functools import partial
from typing import Final, Protocol

from millpond.wire.errors import (
    BrokerNotReady,
    ClusterReadOnly,
    MillpondError,
    Outcome,
    ProducerFenced,
)
from millpond.wire.jobs import is_state_of_app
from millpond.wire.keys import KeyOutcome, KeyResult, KeyWrite
from millpond.wire.needs import Need
from millpond_broker.core.keys.admission import KeyRules
from millpond_broker.core.keys.ages import Ages, Arrivals
from millpond_broker.core.keys.entries import NEVER
from millpond_broker.core.keys.index import KeyIndex, digest_of
from millpond_broker.core.keys.writes import (
    Round,
    batch_of,
    changes_of,
    current,
    decide,
    tombstones,
    with_kept_expiry,
)
from millpond_broker.core.replication.leader import Acks
from millpond_broker.replication.partition import Partition, WaitingCaller
from millpond_broker.replication.preloader import Wake
from millpond_broker.storage.keys import (
    OVERFLOW,
    catch_up,
    expiring_keys,
    is_current,
    lifetimes,
    with_their_uptime,
)
from millpond_broker.storage.log import Log
from millpond_broker.storage.scan import StoredBatch
from millpond_broker.storage.unstated_needs import need_of_key
from millpond_broker.system import ClusterClock

_TIMER_SECONDS_MAX: Final = 60.0
"""The longest time for which a waiting read sleeps before it checks its key's expiry again. The wall clock
may be corrected meanwhile.
"""
_LATEST_JOBS: Final = 32
"""How many values `PartitionKeys.latest` has in the state of an app. Elsewhere it has one."""
_LATEST_BYTES_MAX: Final = 4 << 10
"""The largest value that `PartitionKeys.latest` keeps."""


class Client(Protocol):
    """The stream that a request came on."""

    def deliver(self, keys: PartitionKeys, results: Iterable[KeyResult]) -> None:
        """Accept results for sending. Those that describe a key still lack its value."""

    def park(self, read: Read) -> None:
        """Count a read that begins to wait. Raises BrokerNotReady if too many do."""

    def unpark(self, read: Read) -> None:
        """Stop counting a read that has waited."""


class Read:
    """A read that is not answered yet."""

    __slots__ = ("awaits_job", "client", "digest", "id", "key", "keys", "log_end", "timer", "unless_version")

    def __init__(
        self,
        client: Client,
        keys: PartitionKeys,
        read_id: int,
        key: bytes,
        unless_version: int | None,
        *,
        awaits_job: bool = False,
    ) -> None:
        self.client: Final = client
        self.keys: Final = keys
        self.id: Final = read_id
        self.key: Final = key
        self.digest: Final = digest_of(key)
        self.unless_version: Final = unless_version
        """The read waits while the key has this version. None if it waits for no change."""
        self.awaits_job: Final = awaits_job
        """Whether it also waits while the key is known to have an unfinished job."""
        self.log_end = 0
        """The end of the log when the read arrived."""
        self.timer: asyncio.TimerHandle | None = None


def failed(results: Iterable[KeyResult], error: MillpondError) -> list[KeyResult]:
    """Return the error in place of these results."""
    return [KeyResult(each.id, KeyOutcome.FAILED, more=each.more, error=error) for each in results]


class _Hold:
    """Calls `release` once: when all awaited events have come, or at the first error. Implements
    `AckReceiver`.
    """

    def __init__(self, release: Callable[[MillpondError | None], None]) -> None:
        self.awaited = 1
        """How many events are still to come: the commit, and perhaps the confirmation of the leadership."""
        self._release: Callable[[MillpondError | None], None] | None = release

    def settle(self, error: MillpondError | None) -> None:
        self.awaited -= 1
        if self._release is not None and (error is not None or not self.awaited):
            release = self._release
            self._release = None
            release(error)


class PartitionKeys:
    """Serves the requests for one key index, for as long as its partition has that index. Implements
    `Watcher`.
    """

    def __init__(
        self, partition: Partition, index: KeyIndex, clock: ClusterClock, arrivals: Arrivals, has_work: Wake
    ) -> None:
        """`has_work`: called when `work` can go on after a wait for the disk."""
        self.on_written: Callable[[Sequence[KeyWrite]], None] | None = None
        """If set, it gets the writes of clients that were appended."""
        self.unfinished_jobs: Collection[int] = ()
        """Some of the versions that are records of unfinished jobs. The owner of jobs sets it."""
        self._has_work = has_work
        self._is_state_of_app = is_state_of_app(partition.name.topic)
        self._is_cold = False
        """Whether the last step had to stop at a record that is not in the page cache."""
        self.latest: Final[dict[int, bytes]] = {}
        """The values of some recent writes by version, so that readers who have waited for them need no read
        of the log.
        """
        self.partition: Final = partition
        self.index: Final = index
        self._clock = clock
        self._loop = asyncio.get_running_loop()
        # The reads that wait for a change of their key, or for the end of a transaction, by digest. Their
        # clients limit their number.
        self._waiting: dict[bytes, dict[Read, None]] = {}
        self._expiring: Iterator[list[bytes]] | None = None
        """The search for expired keys that `work` is in the middle of, if any."""
        index.watched = self._waiting
        # Records from before this leadership may have been stamped by another broker's clock (rule K5).
        foreign_end = 0 if clock.is_alone else partition.leading()[1].epoch_start
        self._ages = Ages(arrivals, foreign_end, clock.steady_ms())
        # The first reading of the clocks, against which jumps are measured.
        self._now_ms()

    @property
    def _log_end(self) -> int:
        assert self.partition.log is not None, "it leads"
        return self.partition.log.log_end

    def _now_ms(self) -> int:
        """Return the wall-clock time, and notice if that clock has jumped."""
        before_ms = self._clock.steady_ms()
        now_ms = self._clock.now_ms()
        self._ages.read_clocks(before_ms, now_ms, self._clock.steady_ms(), self._log_end)
        return now_ms

    @property
    def has_ended(self) -> bool:
        """Whether the leadership has ended, or the topic has given up its index."""
        return self.partition.keys is not self.index

    @property
    def _is_read_only(self) -> bool:
        """Whether the cluster takes no writes. Its keys do not expire either (rule M1)."""
        return self.partition.options.read_only is not None

    def read_log(self, offset: int, bytes_max: int) -> list[StoredBatch]:
        """Read batches up to the end of the log. Raises as `Partition.read`."""
        log, _ = self.partition.leading()
        return self.partition.read(offset, bytes_max, log.log_end)

    def _is_cached(self, offset: int, bytes_max: int) -> bool:
        self._is_cold = not self.partition.is_cached(offset, bytes_max, self._has_work)
        return not self._is_cold

    def _leading(self) -> tuple[Log, KeyRules]:
        """Return the log and the topic's rules. Raises as `Partition.leading`, BrokerNotReady if the index
        was dropped, and TooManyKeys if the log has more keys than the index may hold.
        """
        log, _ = self.partition.leading()
        rules = self.partition.options.keys
        name = self.partition.name
        if self.has_ended or rules is None:
            raise BrokerNotReady(reason=f"the key index of {name.topic}-{name.partition} was dropped")
        if not is_current(self.index, log) and self.index.entries.count > OVERFLOW * rules.keys_max:
            raise rules.too_many(name)
        return log, rules

    def _ready(self) -> tuple[Log, KeyRules]:
        """As `_leading`, and raises BrokerNotReady until the index has reached the end of the log."""
        log, rules = self._leading()
        if not is_current(self.index, log):
            # One step, which is enough for a short log.
            catch_up(self.index, log, self.read_log, self._is_cached)
            if not is_current(self.index, log):
                self._has_work()  # on a standby, the log has grown without the index
                name = self.partition.name
                progress = f"offset {self.index.end} of {log.log_end}"
                raise BrokerNotReady(
                    reason=f"the key index of {name.topic}-{name.partition} is at {progress}"
                )
        return log, rules

    def _hold(self, client: Client, results: list[KeyResult], end: int, arrived_at: int) -> None:
        """Deliver results to the client once they are safe to tell. For `end` and `arrived_at`, see
        `_when_true`.
        """

        def deliver(error: MillpondError | None) -> None:
            if results:
                client.deliver(self, results if error is None else failed(results, error))

        self._when_true(deliver, end, arrived_at)

    def _when_true(self, release: Callable[[MillpondError | None], None], end: int, arrived_at: int) -> None:
        """Call `release` once an answer is safe to send (rule K2), or with the error that prevents that.

        The log must be committed up to `end`, and the followers must have answered a message that was sent
        after the request arrived. `arrived_at` is the log end at that arrival.
        """
        _, leader = self.partition.leading()
        held = _Hold(release)
        try:
            # If `end` is greater than `arrived_at`, the commit itself shows that this broker still leads.
            if end <= arrived_at:
                held.awaited += 1
                self.partition.confirm(held)
        except MillpondError as error:
            held.settle(error)
            return
        if leader.wait(end, Acks.ALL, held):
            held.settle(None)

    def _end_of(self, results: Iterable[KeyResult]) -> int:
        """Return the offset up to which the log must be committed before these results are true."""
        return max(result.version or self.index.deleted_end for result in results)

    def _check_space(self, writes: Sequence[KeyWrite]) -> None:
        """Raise StorageFull if the disk has no room for these writes (rule 73)."""
        topic = self.partition.name.topic
        sizes: dict[Need, int] = {}
        for write in writes:
            by_name = need_of_key(topic, write.key)
            if write.value is not None and by_name != "control":  # an app's declarations are never refused
                need = by_name if write.need == "new work" else write.need
                sizes[need] = sizes.get(need, 0) + len(write.value)
        for need, size_bytes in sizes.items():
            self.partition.check_space(size_bytes, need)

    def _delete_expired(self, keys: Iterable[bytes], now_ms: int) -> None:
        """Append tombstones for those of these keys that have expired (rule K5)."""
        if self._is_read_only:
            return
        if due := self.index.expired_among(keys, now_ms):
            bytes_max = self.partition.options.limits.record_bytes_max
            due = self._old_enough(due, now_ms)
            if self._is_state_of_app:
                due = with_their_uptime(self.index, due, self.read_log, self._clock.uptime, now_ms)
            for batch in tombstones(due, now_ms, bytes_max):
                self.partition.append_keys(batch)

    def _old_enough(self, due: Iterable[bytes], now_ms: int) -> list[bytes]:
        """Return those of the due keys that have lived for their time to live, and put off the expiry of the
        others (rule K5). A key may be due too early because another clock has stamped it.

        After a jump of the cluster's time, which may be taken back, the wall clock is not trusted. No expiry
        is put off then, and each request checks again.
        """
        entries = self.index.entries
        steady_ms = self._clock.steady_ms()
        trusted_ms = self._trusted_ms(now_ms)
        keys = {digest_of(key): key for key in due}
        digests = self._in_doubt(keys, trusted_ms)
        for version, written_ms, expires_ms in lifetimes(digests, self.read_log):
            if (left_ms := self._ages.left_ms(version, written_ms, expires_ms, trusted_ms, steady_ms)) > 0:
                del keys[digests[version]]
                if trusted_ms:
                    entries.put(digests[version], version, now_ms + left_ms)
        return list(keys.values())

    def _trusted_ms(self, now_ms: int) -> int:
        """Return `now_ms`, or 0 while deletions are suspended after a jump of the cluster's time."""
        return 0 if self._clock.held_ms() else now_ms

    def _in_doubt(self, digests: Iterable[bytes], trusted_ms: int) -> dict[int, bytes]:
        """Return the digests, by version, of those due keys that may not have expired yet. Only the times in
        their records can tell.
        """
        self._ages.note_foreign(*self.partition.restored)
        entries = ((digest, self.index.entries.get(digest)) for digest in digests)
        return {entry[0]: digest for digest, entry in entries if self._ages.is_in_doubt(*entry, trusted_ms)}

    def cold_offsets(self, keys: Iterable[bytes]) -> list[int]:
        """Return the offsets of the records that a request about these keys would read, and that are not in
        the page cache (rule 70). Deciding a request reads records only to expire keys.
        """
        if self.has_ended or self._clock.now_ms() < self.index.entries.next_expiry_ms:
            return []
        now_ms = self._now_ms()
        if not (due := self.index.expired_among(keys, now_ms)):
            return []
        versions = list(self._in_doubt(map(digest_of, due), self._trusted_ms(now_ms)))
        if self._is_state_of_app:
            versions = [self.index.entries.get(digest_of(key))[0] for key in due]
        return [version - 1 for version in versions if not self.partition.is_cached(version - 1)]

    # --- reading ----------------------------------------------------------------------------------------

    def read(self, client: Client, reads: Sequence[Read]) -> None:
        """Answer new reads, or let them wait. Raises if none of them can be served."""
        log, rules = self._ready()
        rules.check_placed([read.key for read in reads], self.partition.name)
        # The successor has the current values. A finished job's result stays true, so it is served.
        role = self.partition.options.read_only
        if role is not None and role.name == "retired" and not self._is_state_of_app:
            raise role.refusal()
        for read in reads:
            read.log_end = log.log_end
        self._answer_or_park(client, reads)

    def _answer_or_park(self, client: Client, reads: Sequence[Read]) -> None:
        """Answer the reads that can be answered now, and make the others wait."""
        now_ms = self._now_ms()
        index = self.index
        results = list[KeyResult]()
        self._delete_expired((read.key for read in reads), now_ms)
        for read in reads:
            entry = index.entries.get(read.digest)
            is_locked = index.is_locked(read.digest) or entry[0] in index.jobs.tentative
            is_unfinished = read.awaits_job and entry[0] in self.unfinished_jobs
            if is_locked or is_unfinished or entry[0] == read.unless_version:
                may_expire = not (is_locked or entry[1] == NEVER or self._is_read_only)
                self._park(read, entry[1] - now_ms if may_expire else None)
            else:
                results.append(current(read.id, KeyOutcome.READ, entry))
        if results:
            self._hold(client, results, self._end_of(results), max(read.log_end for read in reads))

    def _park(self, read: Read, expires_in_ms: int | None) -> None:
        """Make a read wait until its key changes, or expires in `expires_in_ms`.

        In a retired cluster no key changes any more, so the read is refused (rule M1).
        """
        role = self.partition.options.read_only
        try:
            if role is not None and role.name == "retired":
                raise role.refusal()
            read.client.park(read)
        except (BrokerNotReady, ClusterReadOnly) as error:
            read.client.deliver(self, [KeyResult(read.id, KeyOutcome.FAILED, error=error)])
            return
        self._waiting.setdefault(read.digest, {})[read] = None
        self.partition.watch(self)
        if expires_in_ms is not None:
            seconds = min(_TIMER_SECONDS_MAX, (expires_in_ms + 1) / 1000)
            read.timer = self._loop.call_later(seconds, self._retry_parked, [read.digest])

    def unpark(self, read: Read) -> None:
        """Remove a read from those that wait. This does not answer it."""
        others = self._waiting[read.digest]
        del others[read]
        if not others:
            del self._waiting[read.digest]
        if read.timer is not None:
            read.timer.cancel()
        read.client.unpark(read)

    def wake(self) -> None:
        """The high watermark has moved, or the index was dropped."""
        if self.index.changed or self.has_ended:
            # Not within this call: retrying may append, and the partition may be in the middle of an append.
            self._loop.call_soon(self._retry_changed)
        elif self._waiting:
            self.partition.watch(self)

    def _retry_changed(self) -> None:
        changed = self.index.changed
        self.index.changed = {}
        self._retry_parked(self._waiting if self.has_ended else filter(self._has_news, changed))
        if self._waiting:
            self.partition.watch(self)

    def _has_news(self, digest: bytes) -> bool:
        """Whether the change of a key may end the wait of a read."""
        if not self.unfinished_jobs or self.index.entries.get(digest)[0] not in self.unfinished_jobs:
            return True
        return not all(read.awaits_job for read in self._waiting.get(digest, ()))

    def _retry_parked(self, digests: Iterable[bytes]) -> None:
        """Decide anew the reads that wait for these keys."""
        by_client: dict[Client, list[Read]] = {}
        for read in [read for digest in digests for read in self._waiting.get(digest, ())]:
            self.unpark(read)
            by_client.setdefault(read.client, []).append(read)
        for client, reads in by_client.items():
            try:
                self._ready()
                if self.cold_offsets(read.key for read in reads):  # the client's retry waits for the disk
                    raise BrokerNotReady(reason="the record of a key is not in memory")
                self._answer_or_park(client, reads)
            except MillpondError as error:
                client.deliver(self, [KeyResult(read.id, KeyOutcome.FAILED, error=error) for read in reads])

    # --- writing ----------------------------------------------------------------------------------------

    def write(self, client: Client, first_id: int, its: Round, writes: Sequence[KeyWrite]) -> None:
        """Decide a round of writes, append the accepted ones, and deliver the results once they are
        committed.

        An error that is raised applies to all writes of the round. Its outcome is unknown if some were
        appended.
        """
        log, rules = self._ready()
        partition = self.partition
        now_ms = self._now_ms()
        arrived_at = log.log_end
        rules.check_placed([write.key for write in writes], partition.name)
        if its.has_begun(log.producers):
            raise ProducerFenced(producer_id=its.writer_id, epoch=0)
        if partition.options.read_only is not None:
            raise partition.options.read_only.refusal()
        self._check_space(writes)
        self._delete_expired((write.key for write in writes if write.if_version is not None), now_ms)
        writes = [with_kept_expiry(write, self.index, now_ms) for write in writes]
        bytes_max = partition.options.limits.record_bytes_max
        runs, results = decide(
            writes,
            self.index,
            first_id=first_id,
            keys_max=rules.keys_max,
            too_many=partial(rules.too_many, partition.name),
            record_bytes_max=min(partition.options.record_bytes_max, bytes_max),
            bytes_max=bytes_max,
        )
        for run in runs:
            accepted = writes[run.start : run.stop]
            try:
                batch = batch_of(accepted, now_ms, its.producer(run.start))
                offset = partition.append_keys(batch, changes_of(accepted, now_ms))
            except MillpondError as error:
                if run is runs[0]:
                    raise
                unknown = copy(error)
                unknown.outcome = Outcome.UNKNOWN
                raise unknown from None
            results.append(KeyResult(first_id + run.start, KeyOutcome.WRITTEN, offset + 1, more=len(run) - 1))
            self.note_latest(offset + len(run), accepted[-1].value)
            if self.on_written is not None:
                self.on_written(accepted)
        end = log.log_end if runs else self._end_of(results)
        self._hold(client, results, end, arrived_at)
        if self.index.changed:
            self._retry_changed()  # now, so that the commit answers the waiting readers too

    def note_latest(self, version: int, value: bytes | None) -> None:
        """Keep the value of a record that was just appended in `latest`, unless it is large."""
        if value is not None and len(value) <= _LATEST_BYTES_MAX:
            self.latest[version] = value
            if len(self.latest) > (_LATEST_JOBS if self._is_state_of_app else 1):
                del self.latest[next(iter(self.latest))]

    def resolve(self, client: Client, first_id: int, its: Round, count: int) -> None:
        """End a round whose results were lost, and report them (rule K4). This needs no index."""
        log, _ = self.partition.leading()
        arrived_at = log.log_end
        if (fence := its.fence(log.producers)) is not None:
            self.partition.append_keys(fence)
        self._hold(client, list(its.results(log.producers, first_id, count)), log.log_end, arrived_at)

    # --- for the owner of jobs --------------------------------------------------------------------------

    def current_end(self) -> int:
        """Return the end of the log, all of which the index has applied. Raises what a request would get."""
        return self._ready()[0].log_end

    def committed(self, arrived_at: int) -> asyncio.Future[None]:
        """Return a future that is done once everything in the log is committed, and safe to tell (rule K2).

        `arrived_at` is the log end at the arrival of the request.
        """
        waiting = WaitingCaller(self._loop.create_future())
        self._when_true(waiting.settle, self._log_end, arrived_at)
        if self.index.changed:
            self._retry_changed()
        return waiting.done

    # --- in the background ------------------------------------------------------------------------------

    def work(self) -> bool:
        """Do one step of building the index, or of deleting expired keys. Return whether more is to be done
        now. Raises what a request would get.
        """
        expiring = self._expiring
        self._expiring = None
        self._is_cold = False
        log, _ = self._leading()
        if not is_current(self.index, log):
            catch_up(self.index, log, self.read_log, self._is_cached)
            if self.index.changed and is_current(self.index, log):
                self._retry_changed()
            return not self._is_cold
        if self._is_read_only:
            return False
        # This time is 0 while the cluster's time is in doubt, so that no search for expired keys begins.
        now_ms = self._clock.retention_ms()
        if expiring is None and self.index.entries.next_expiry_ms <= now_ms:
            expiring = expiring_keys(self.index, self.read_log, now_ms, self._is_cached)
        if expiring is None or (keys := next(expiring, None)) is None:
            return False
        self._delete_expired(keys, self._now_ms())
        self._expiring = expiring
        return not self._is_cold
