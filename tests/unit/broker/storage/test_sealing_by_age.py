"""Segments are sealed and joined so that records go soon after their retention ends (rule 35)."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from millpond import embedded
from millpond.embedded import upkeep
from millpond.wire.records.batch import encode_batch
from millpond.wire.records.record import TopicPartition
from millpond_broker.core.storage.retention import SEGMENTS_MAX
from millpond_broker.storage.log import Log
from millpond_broker.storage.options import CompactionOptions, LogOptions
from millpond_broker.storage.segment import segment_path
from tests.support.builders.storage import DIRECTORY, disk, sync
from tests.unit.broker.storage.compacting import compact

HOUR_MS = 3_600_000
START_MS = 500_000 * HOUR_MS


class DatedLog:
    """A log with a day's retention, on a simulated disk whose segments have modification times."""

    def __init__(self, compaction: CompactionOptions | None = None) -> None:
        self.now_ms = START_MS
        self.files = disk()
        self._times: dict[str, int] = {}
        self.files.written_ms = lambda path: self._times[path.name]
        self.files.set_written_ms = lambda path, written_ms: self._times.update({path.name: written_ms})
        options = LogOptions(retention_ms=24 * HOUR_MS, compaction=compaction)
        self.log = Log.open(self.files, DIRECTORY, TopicPartition("t", 0), options)

    def pass_hour(self, ahead_ms: int = 0) -> None:
        """Append a record with a key of its own, wait an hour, and seal the segment if that is due."""
        batch = encode_batch([b"v"], [self.now_ms + ahead_ms], keys=[b"%d" % self.now_ms])
        self.log.append([batch], 1)
        sync(self.log)
        self._times[segment_path(DIRECTORY, self.log.segments()[-1].base_offset).name] = self.now_ms
        self.now_ms += HOUR_MS
        self.log.seal_if_old(self.now_ms)


@pytest.mark.parametrize("ahead_ms", [0, HOUR_MS, -1000 * HOUR_MS])
@pytest.mark.parametrize("compaction", [None, CompactionOptions()])
def test_a_days_retention_keeps_about_thirty_hours_whatever_the_timestamps(ahead_ms, compaction):
    dated = DatedLog(compaction)
    log = dated.log
    for hours in range(1, 100):
        dated.pass_hour(ahead_ms)
        if compaction is not None:
            compact(dated.files, log, settled_below=log.log_end, now_ms=dated.now_ms)
        log.retain(dated.now_ms, log.log_end)
        assert min(hours, 24) <= log.log_end - log.log_start <= 32
        assert len(log.segments()) <= 7


def test_a_backlog_that_retention_has_to_keep_gets_no_endless_series_of_segments():
    dated = DatedLog()
    for _ in range(SEGMENTS_MAX + 20):
        dated.now_ms += 7 * HOUR_MS
        dated.pass_hour(-7 * HOUR_MS)
    assert len(dated.log.segments()) == SEGMENTS_MAX


def test_a_directory_that_is_opened_briefly_for_each_record_seals_its_segments(tmp_path: Path, monkeypatch):
    began_ms = int(time.time() * 1000)
    for hours in (0, 4, 8):
        monkeypatch.setattr(upkeep, "_now_ms", lambda hours=hours: began_ms + hours * HOUR_MS)
        with embedded.open(tmp_path, partitions=1, config={"retention_ms": 24 * HOUR_MS}) as queue:
            queue.produce(b"k", b"v")
    assert len(list(tmp_path.rglob("*00002.log"))) == 1


def test_a_record_with_an_old_timestamp_was_written_after_the_previous_segment():
    """That is what a restarted broker knows of its arrival (rule G8)."""
    dated = DatedLog()
    for _ in range(7):
        dated.pass_hour()
    dated.pass_hour(-1000 * HOUR_MS)
    last = dated.log.segments()[-1]
    assert last.base_offset == 7
    assert dated.log.written_after_ms(7) == START_MS + 6 * HOUR_MS
