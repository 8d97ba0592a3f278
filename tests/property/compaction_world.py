"""One compacted log on a simulated disk, beside a dictionary: what happens to it is drawn from a seed.

It is written to, cleaned, trimmed, cut and opened again, also between two segments of a pass, while the
process is killed, the power fails and the disk fills up in the middle of anything. After each start and each
pass the log is compared with all that was ever written. What is wrong has a name, by which planted bugs are
found.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from copy import copy
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Final, NamedTuple

from millpond.wire.errors import CorruptBatch, MillpondError, StorageFailed, StorageFull
from millpond.wire.records.batch import ANONYMOUS, Producer, decode_batch, encode_batch
from millpond.wire.records.record import TopicPartition
from millpond_broker.core.storage.producer_state import BATCHES_REMEMBERED
from millpond_broker.storage.cleaning import CleanedSegment, CleaningReport, clean
from millpond_broker.storage.log import Log, LogOptions
from millpond_broker.storage.options import CompactionOptions
from millpond_broker.storage.replacing import remove_outputs
from millpond_broker.storage.scan import LogDamaged, StoredBatch
from tests.sim.disk import SimFiles, SimulatedCrash

DIRECTORY: Final = Path("/log")
KEYS: Final = 6
RETENTION_MS: Final = 100
TEXT_BYTES: Final = 40


class Violation(AssertionError):
    """What a log must never do, by name."""

    def __init__(self, name: str, about: object) -> None:
        super().__init__(f"{name}: {about}")
        self.name = name


class Written(NamedTuple):
    """A record as it was written. A value of None deletes the key."""

    key: bytes | None
    value: bytes | None
    timestamp: int


class World:
    """A compacted log on a simulated disk, and a dictionary to compare it with. `run` does so many things."""

    def __init__(self, seed: int, *, postpones: bool = False) -> None:
        self.random = Random(seed)
        self.disk = SimFiles(Random(seed))
        self.now_ms = 1000
        self.written: dict[int, Written] = {}
        self.cleaned_at: dict[int, int] = {}
        """When each record was cleaned first, at the earliest: a tombstone stays so long after that."""
        self.replaced: set[int] = set()
        """Records that compaction had removed before an unclean election took what replaced them."""
        self.committed = self.confirmed = 0
        self.batches: dict[int, tuple[int, int, int]] = {}
        """By offset: the producer of each batch that has one, and its first and last sequence."""
        self.epoch = 0
        self.epochs: dict[int, int] = {}
        """By offset: the leader epoch of each batch."""
        self.found_epochs: set[int] = set()
        """In the log, when it was read last."""
        self.passes = 0
        self.is_cleaning = False
        self.options = LogOptions(
            segment_bytes=self.random.choice((600, 1500, 5000)),
            index_interval_bytes=self.random.choice((1, 300)),
            sealed_segments_open_max=2,
            postpones_files=postpones,
            compaction=CompactionOptions(delete_retention_ms=RETENTION_MS),
        )
        self.log = self.open()

    def twin(self, disk: SimFiles) -> World:
        """The same world on another disk, with the log opened there."""
        twin = copy(self)
        twin.random, twin.disk = Random(1), disk
        twin.written, twin.cleaned_at = self.written.copy(), self.cleaned_at.copy()
        twin.batches, twin.epochs = self.batches.copy(), self.epochs.copy()
        twin.open()
        return twin

    def open(self) -> Log:
        """Open the log, and compare it."""
        self.disk.heal()
        self.log = Log.open(self.disk, DIRECTORY, TopicPartition("t", 0), self.options)
        if self.log.corruption is not None:
            raise Violation("damaged log", self.log.corruption)
        if self.log.log_end < self.confirmed:
            raise Violation("shorter log", (self.log.log_end, self.confirmed))
        self.cut_model(self.log.log_end)
        self.confirmed = self.log.durable_end
        self.judge()
        return self.log

    def cut_model(self, end: int) -> None:
        """Forget what was written from this offset on."""
        self.replaced = {offset for offset in self.replaced if offset < end}
        for known in (self.written, self.cleaned_at, self.batches, self.epochs):
            for offset in [offset for offset in known if offset >= end]:
                del known[offset]
        self.committed, self.confirmed = min(self.committed, end), min(self.confirmed, end)

    # --- what happens ---------------------------------------------------------------------------------

    def run(self, steps: int) -> None:
        """Do so many things, and compare at the end."""
        for _ in range(steps):
            self.step()
        self.judge()

    def step(self) -> None:
        """One thing, which may be interrupted."""
        act = self.random.choice(
            (
                *[self.append] * 6,
                *[self.sync] * 3,
                *[self.clean] * 3,
                self.cut,
                self.trim,
                self.close,
                self.wait,
            )
        )
        stop = self.random.random()
        if stop > 0.25:
            act()
            return
        if stop < 0.05:
            self.disk.capacity_bytes = sum(self.disk.list(DIRECTORY).values()) + self.random.randrange(1200)
            act()
            self.disk.capacity_bytes = None
            return
        if stop < 0.08:
            self.disk.fail_next_sync(DIRECTORY)
            act()
            self.disk.heal()
            self.repair()
            return
        self.interrupted(act, self.random.randrange(40), kills=stop < 0.14)

    def interrupted(self, act: Callable[[], None], operations: int, *, kills: bool = False) -> None:
        """Stop the process or the machine in the middle of something."""
        self.disk.crash_after(operations)
        with contextlib.suppress(SimulatedCrash):
            act()
        if kills:
            self.disk.kill()
        else:
            self.disk.crash()
        self.open()

    def wait(self) -> None:
        """Time passes."""
        self.now_ms += self.random.choice((1, RETENTION_MS // 2, 2 * RETENTION_MS))

    def append(self) -> None:
        """Write a batch, of a producer or of nobody."""
        random, count, end = self.random, self.random.randint(1, 4), self.log.log_end
        self.epoch += random.random() < 0.1
        records = [self._record(end + index) for index in range(count)]
        producer = ANONYMOUS
        if random.random() < 0.4:
            name = random.randrange(3)
            first = max([batch[2] + 1 for batch in self.batches.values() if batch[0] == name], default=0)
            producer = Producer(name, 0, first)
            self.batches[end] = (name, first, first + count - 1)
        batch = encode_batch(
            [record.value for record in records],
            [record.timestamp for record in records],
            keys=[record.key for record in records],
            producer=producer,
        )
        self.written.update(enumerate(records, start=end))
        self.epochs[end] = self.epoch
        try:
            self.log.append([batch], self.epoch)
        except (StorageFull, StorageFailed):
            self.cut_model(end)
            self.repair()

    def _record(self, offset: int) -> Written:
        random = self.random
        key = None if random.random() < 0.02 else b"key %d" % random.randrange(KEYS)
        is_deletion = key is not None and random.random() < 0.25
        value = None if is_deletion else b"%d " % offset + b"x" * random.randrange(TEXT_BYTES)
        return Written(key, value, self.now_ms + random.randrange(-5, 5))

    def sync(self) -> None:
        """Everything is durable, and some of it committed."""
        if (pending := self.log.begin_sync()) is not None:
            try:
                pending.sync()
            except OSError as error:
                self.log.sync_failed(pending, error)
                self.repair()
                return
            self.log.confirm(pending)
        self.confirmed = self.log.durable_end
        self.committed = self.random.randint(self.committed, self.confirmed)
        self.log.note_high_watermark(self.committed)

    def repair(self) -> None:
        """Open a log again that failed."""
        self.disk.capacity_bytes = None
        self.disk.heal()
        if self.log.failure is not None:
            self.log.reopen()
            self.cut_model(self.log.log_end)
            self.judge()

    def cut(self) -> None:
        """Another leader has other records: rarely also committed ones, after an unclean election."""
        is_unclean = self.random.random() < (0.6 if self.is_cleaning else 0.3)
        low = self.log.log_start if is_unclean else max(self.committed, self.log.log_start)
        offset = self.random.randint(low, self.log.log_end)
        if offset < self.committed:
            self.replaced |= self.written.keys() - self.records().keys()
            # Of a producer's batches the latest are known, and after the election others are.
            self.batches = {at: batch for at, batch in self.batches.items() if at in self.remembered()}
        self.confirmed = min(self.confirmed, self._batch_before(offset))
        try:
            self.log.truncate(offset)
        except (StorageFull, StorageFailed):
            self.repair()
        self.cut_model(self.log.log_end)

    def remembered(self) -> frozenset[int]:
        """The batches by which retries are recognized."""
        return self.log.producers.remembered(self.log.log_end)

    def _batch_before(self, offset: int) -> int:
        """Up to where a truncation at this offset may go, at most."""
        found = self.log.log_start
        for stored in self.log.read(found, 1 << 30, self.log.log_end):
            if stored.batch.header.next_offset <= offset:
                found = stored.batch.header.next_offset
        return found

    def trim(self) -> None:
        """Records are deleted from the front."""
        if self.random.random() < 0.3:
            try:
                self.log.trim(
                    self.random.randint(self.log.log_start, max(self.log.log_start, self.committed))
                )
            except (StorageFull, StorageFailed):
                self.repair()

    def close(self) -> None:
        """In order."""
        with contextlib.suppress(StorageFull, StorageFailed):
            self.log.close(broker_epoch=1)
        self.open()

    # --- cleaning -------------------------------------------------------------------------------------

    def clean(self) -> None:
        """A pass, during which the log is used."""
        log, self.passes = self.log, self.passes + 1
        is_behind = self.random.random() < 0.3
        settled = self.random.randint(0, self.committed) if is_behind else self.committed
        try:
            job = log.plan_cleaning(
                below=self.committed,
                settled_below=settled,
                now_ms=self.now_ms,
                unique=str(self.passes),
                is_forced=True,
            )
            if job is None:
                return
            if log.durable_end < job.segments[-1].next_offset:
                self.sync()
                if not log.is_current(job, settled):
                    return
            job = replace(job, spare_bytes=0)
            for offset in self.written:
                if offset < job.rules.clean_end:
                    self.cleaned_at.setdefault(offset, self.now_ms)
            for result in clean(self.disk, job):
                if self.random.random() < 0.2:
                    self.is_cleaning = True
                    self.random.choice((self.append, self.sync, self.cut, self.cut, self.trim))()
                    self.is_cleaning = False
                if self.log is not log or not log.is_current(job, settled):
                    break
                if self.random.random() < 0.05:
                    self.disk.fail_next_sync(DIRECTORY)
                if isinstance(result, CleaningReport):
                    log.note_cleaned(result)
                    self.judge()
                    self.judge_result(result)
                elif not log.put_cleaned(job, result):
                    break
        except MillpondError:
            self.repair()
        except (OSError, LogDamaged) as error:
            if isinstance(error, LogDamaged):
                raise Violation("damaged log", error) from error
        try:
            self.log.postponed.catch_up()
        except OSError as error:
            self.log.fail(error)
            self.repair()
        self.disk.heal()
        remove_outputs(self.disk, DIRECTORY)

    # --- what must hold -------------------------------------------------------------------------------

    def read(self, offset: int, bytes_max: int) -> list[StoredBatch]:
        """As a reader does."""
        try:
            return self.log.read(offset, bytes_max, self.log.log_end)
        except CorruptBatch as error:
            raise Violation("damaged log", error) from error

    def records(self) -> dict[int, Written]:
        """Everything that the log has."""
        found: dict[int, Written] = {}
        self.found_epochs = set()
        position = self.log.log_start
        while stored := self.read(position, self.random.choice((1, 500, 1 << 20))):
            for item in stored:
                self.found_epochs.add(item.batch.header.leader_epoch)
                decoded = decode_batch(item.batch)
                keys = decoded.keys or [None] * len(decoded.values)
                rows = zip(decoded.offsets, keys, decoded.values, decoded.timestamps, strict=True)
                found.update({row[0]: Written(*row[1:]) for row in rows})
            position = stored[-1].batch.header.next_offset
        if position != self.log.log_end:
            raise Violation("unreadable end", (position, self.log.log_end))
        return {offset: record for offset, record in found.items() if offset >= self.log.log_start}

    def judge(self) -> None:
        """Compare the log with what was written."""
        found, start = self.records(), self.log.log_start
        written = {epoch for offset, epoch in self.epochs.items() if offset >= start}
        if written - self.found_epochs:
            raise Violation("lost epoch", (written, self.found_epochs))
        for offset, record in found.items():
            if self.written.get(offset) != record:
                raise Violation("other record", (offset, record, self.written.get(offset)))
        latest: dict[bytes, int] = {}
        for offset, record in sorted(self.written.items()):
            if record.key is None:
                if offset >= start and offset not in found:
                    raise Violation("lost record without key", offset)
            else:
                latest[record.key] = offset
        for key, offset in latest.items():
            if offset < start or offset in found or offset in self.replaced:
                continue
            if self.written[offset].value is not None:
                raise Violation("lost value", (key, offset))
            if self.cleaned_at.get(offset, self.now_ms) + RETENTION_MS > self.now_ms:
                raise Violation("tombstone gone early", (key, offset))
            if left := [at for at, record in found.items() if record.key == key]:
                raise Violation("resurrected key", (key, offset, left))
        self.judge_look_ups(found)

    def judge_look_ups(self, found: dict[int, Written]) -> None:
        """Times and retries go by what the log has."""
        wanted = self.random.choice([record.timestamp for record in self.written.values()] or [0])
        first = next((at for at, record in sorted(found.items()) if record.timestamp >= wanted), None)
        try:
            there = self.log.find_time(wanted)
        except CorruptBatch as error:
            raise Violation("wrong time", error) from error
        if (None if there is None else there[0]) != first:
            raise Violation("wrong time", (wanted, there, first))
        for name in range(3):
            wanted_batches = [
                (*batch[1:], offset) for offset, batch in sorted(self.batches.items()) if batch[0] == name
            ][-BATCHES_REMEMBERED:]
            state = self.log.producers.get(name)
            known = [] if state is None else [tuple(batch[:3]) for batch in state.batches]
            lacking = [
                batch for batch in wanted_batches if batch[2] >= self.log.log_start and batch not in known
            ]
            if lacking:
                raise Violation("forgotten producer", (name, lacking, known))

    def judge_result(self, report: CleaningReport) -> None:
        """A pass removes what it can."""
        keys = [
            record.key
            for offset, record in self.records().items()
            if offset < report.cleaned_to and record.key is not None
        ]
        if len(keys) != len(set(keys)):
            raise Violation("not compacted", sorted(keys))


def run(seed: int, steps: int = 60, *, postpones: bool = False) -> str | None:
    """Run one world. Return the name of what went wrong, or None."""
    try:
        World(seed, postpones=postpones).run(steps)
    except Violation as found:
        return found.name
    except (MillpondError, OSError, AssertionError) as error:
        return type(error).__name__
    return None


__all__ = ["CleanedSegment", "Violation", "World", "run"]
