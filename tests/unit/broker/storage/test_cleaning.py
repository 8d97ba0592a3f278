"""When a log is cleaned, and what a pass does on a disk that is almost full."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from millpond.wire.records.batch import encode_batch
from millpond.wire.records.record import TopicPartition
from millpond_broker.core.metadata.topic_config import TopicConfig
from millpond_broker.core.storage import compaction
from millpond_broker.storage import cleaning_planner
from millpond_broker.storage.checkpoint import Checkpoint
from millpond_broker.storage.cleaning import CleanedSegment, CleaningJob, CleaningReport, clean
from millpond_broker.storage.log import Log, LogOptions
from millpond_broker.storage.options import CompactionOptions, log_options_of
from millpond_broker.storage.scan import LogDamaged
from millpond_broker.storage.segment import segment_path
from tests.sim.disk import SimFiles

HOUR_MS = 3_600_000
KEYS = 10


class Cleaned:
    """A log with small segments, on a simulated disk."""

    def __init__(self, **settings: int) -> None:
        self.files, self.now_ms, self.passes = SimFiles(Random(1)), 10 * HOUR_MS, 0
        options = LogOptions(segment_bytes=4000, segment_ms=None, compaction=CompactionOptions(**settings))
        self.log = Log.open(self.files, Path("/log"), TopicPartition("t", 0), options)

    def write(self, records: int, *, keys: int = KEYS, epoch: int = 1) -> None:
        """Write committed records of so many keys."""
        for number in range(records):
            batch = encode_batch([b"%050d" % number], [self.now_ms], keys=[b"%d" % (number % keys)])
            self.log.append([batch], epoch)
        pending = self.log.begin_sync()
        assert pending is not None
        pending.file.sync()
        self.log.confirm(pending)

    def plan(self, *, is_forced: bool = False, settled_below: int | None = None) -> CleaningJob | None:
        """What is to be done now."""
        self.passes += 1
        end = self.log.log_end
        return self.log.plan_cleaning(
            below=end,
            settled_below=end if settled_below is None else settled_below,
            now_ms=self.now_ms,
            unique=str(self.passes),
            is_forced=is_forced,
        )

    def do(self, job: CleaningJob) -> CleaningReport:
        """Carry out a pass."""
        for result in clean(self.files, job):
            if isinstance(result, CleanedSegment):
                assert self.log.put_cleaned(job, result)
            else:
                self.log.note_cleaned(result)
                return result
        raise AssertionError("a pass ends with a report")


@pytest.fixture(autouse=True)
def _small(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (compaction, cleaning_planner):
        monkeypatch.setattr(module, "DIRTY_BYTES_MIN", 2000)


@pytest.mark.parametrize("is_stored", [True, False])
def test_a_start_keeps_the_bound_of_compaction_or_assumes_the_whole_log(is_stored: bool) -> None:
    cleaned = Cleaned()
    cleaned.write(100)
    job = cleaned.plan(is_forced=True)
    assert job is not None
    cleaned.do(job)
    cleaned.write(50)
    cleaned.log.note_high_watermark(150)
    cleaned.write(100)  # new segments store the high watermark
    where = cleaned.files, Path("/log")
    if not is_stored:
        stored = Checkpoint.read(*where)
        assert stored is not None
        replace(stored, compacted_to=None).write(*where)
    opened = Log.open(*where, TopicPartition("t", 0), cleaned.log.options)
    assert opened.compacted_to == (100 if is_stored else 250)


def test_what_an_unfinished_copy_writes_as_leader_is_not_compacted() -> None:
    cleaned = Cleaned()
    cleaned.write(10)
    cleaned.log.adopt_compacted(100)
    assert cleaned.log.compacted_to == 10
    cleaned.write(5, epoch=2)
    assert cleaned.log.compacted_to == 10


def test_after_a_pass_nothing_is_due() -> None:
    """Also while there are records that are too new."""
    cleaned = Cleaned(lag_ms_min=HOUR_MS)
    cleaned.write(300)
    assert cleaned.plan() is None, "all of it is new"
    cleaned.now_ms += 2 * HOUR_MS
    cleaned.write(300)
    job = cleaned.plan()
    assert job is not None
    assert cleaned.do(job).records_removed
    left = len(cleaned.log.segments())
    for _ in range(3):
        cleaned.write(10)
        assert cleaned.plan() is None
    assert len(cleaned.log.segments()) <= left + 1, "none is sealed before it can be cleaned"
    cleaned.now_ms += 2 * HOUR_MS
    assert cleaned.plan() is not None


def test_records_with_old_timestamps_stay_as_long_as_others() -> None:
    """The least time counts from when they were written, as retention does."""
    cleaned = Cleaned(lag_ms_min=HOUR_MS)
    cleaned.write(30)
    cleaned.files.all_written_ms = cleaned.now_ms = cleaned.now_ms + 5 * HOUR_MS
    assert cleaned.plan(is_forced=True) is None
    cleaned.now_ms += 2 * HOUR_MS
    assert cleaned.plan(is_forced=True) is not None


def test_a_full_disk_is_made_room_on() -> None:
    """What is left of a segment must fit, not the segment."""
    cleaned = Cleaned()
    cleaned.write(40, keys=40)  # nothing of this can go
    cleaned.write(300)
    used_bytes = sum(cleaned.files.list(Path("/log")).values())
    job = cleaned.plan(is_forced=True)
    assert job is not None
    cleaned.files.capacity_bytes = used_bytes + 3000
    report = cleaned.do(replace(job, spare_bytes=0))
    assert report.records_removed > 200
    assert cleaned.log.size_bytes < used_bytes / 2


def test_each_leader_epoch_stays() -> None:
    """A new replica learns from the batches where each has ended."""
    cleaned = Cleaned()
    for epoch in range(1, 6):
        cleaned.write(20, epoch=epoch)
    epochs = cleaned.log.epochs.entries()
    job = cleaned.plan(is_forced=True, settled_below=0)
    assert job is not None
    assert cleaned.do(job).records_removed == 90
    stored = cleaned.log.read(0, 1 << 20, cleaned.log.log_end)
    starts: dict[int, int] = {}
    end = 0
    for item in stored:
        starts.setdefault(item.batch.header.leader_epoch, end)
        end = item.batch.header.next_offset
    assert list(starts.items()) == epochs


@pytest.mark.parametrize("lag_ms_min", [0, HOUR_MS // 2])
def test_with_a_time_to_erase_every_record_is_cleaned_within_it(lag_ms_min: int) -> None:
    """Rule 34: a record comes each minute, so that the last segment is never full, and never old."""
    cleaned = Cleaned(lag_ms_min=lag_ms_min, lag_ms_max=HOUR_MS)
    cleaned.log.options = replace(cleaned.log.options, segment_bytes=1 << 20)
    cleaned.files.written_ms = lambda _path: 0
    cleaned.write(1000, keys=1000)
    cleaned.now_ms += HOUR_MS
    ends, passes = [], 0
    for minute in range(180):
        cleaned.write(1)
        ends.append(cleaned.log.log_end)
        if (job := cleaned.plan()) is not None:
            cleaned.do(job)
            passes += 1
        assert minute < 50 or cleaned.log.compacted.cleaned_to >= ends[minute - 50]
        cleaned.now_ms += 60_000
    assert passes <= 15


def test_a_pass_does_not_hide_a_segment_that_was_removed_while_the_log_was_closed():
    cleaned = Cleaned()
    cleaned.write(300, keys=300)
    old, gone = cleaned.log, cleaned.log.segments()[1]
    old.close(1)
    cleaned.files.unlink(segment_path(old.directory, gone.base_offset))
    cleaned.log = Log.open(cleaned.files, old.directory, old.partition, old.options)
    with pytest.raises(LogDamaged) as found:
        cleaned.do(cleaned.plan(is_forced=True))
    assert (found.value.offset, found.value.resumes_at) == gone[:2]


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(("name", "key_index"), [("tasks.shop.state", "true"), ("mqtt.sessions", "false")])
def test_a_quiet_table_of_our_own_is_cleaned_within_a_day(name: str, key_index: str, restarts: bool) -> None:
    """Rule 34: that takes neither a setting nor a pass at each start."""
    cleaned = Cleaned()
    options = log_options_of(TopicConfig(cleanup_policy="compact", key_index=key_index), name)
    cleaned.log.options = options
    cleaned.write(2, keys=1)
    cleaned_at = []
    for hour in range(48):
        if restarts:
            cleaned.log.close(1)
            cleaned.log = Log.open(cleaned.files, cleaned.log.directory, cleaned.log.partition, options)
        if (job := cleaned.plan()) is not None:
            assert cleaned.do(job).records_removed == 1
            cleaned_at.append(hour)
        cleaned.now_ms += HOUR_MS
    assert cleaned_at == [12]
