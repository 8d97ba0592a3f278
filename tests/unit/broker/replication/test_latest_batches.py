"""What followers and consumers get from memory is what a read of the log would return."""

from __future__ import annotations

import random
from functools import partial

from millpond.wire.records.batch import encode_batch
from millpond_broker.replication.latest_batches import BYTES_MAX, LatestBatches
from millpond_broker.storage.log import Log
from millpond_broker.storage.options import CompactionOptions, LogOptions
from tests.support.builders.storage import DIRECTORY, EPOCH, EVERYTHING, PARTITION, batch, disk, sync, tiny
from tests.unit.broker.storage.compacting import compact


def test_memory_and_disk_agree() -> None:
    chance, latest = random.Random(1), LatestBatches()
    log = Log.open(disk(), DIRECTORY, PARTITION, tiny())
    found = 0
    for _ in range(1000):
        if chance.random() < 0.02:
            latest.clear()
        sizes = chance.choices([10, 300, 5000, 20_000], weights=[6, 3, 1, 1], k=chance.randint(1, 2))
        values = [chance.randbytes(size) for size in sizes]
        appended = log.append(chance.choice(([batch(*values)], [*map(batch, values)])), EPOCH)
        if chance.random() > 0.02:  # otherwise something else has written to the log
            latest.add(*appended, log.last_append)
        offset = max(0, log.log_end - chance.randint(0, 5))
        bytes_max = chance.choice([1, 1000, EVERYTHING])
        below = chance.choice([offset, log.log_end - 1, EVERYTHING])
        if got := latest.read(log, offset, bytes_max, below):
            found += 1
            assert got == log.read(offset, bytes_max, below)
            end = got[-1].batch.header.next_offset
            read_bytes = partial(latest.read_bytes, log, offset, bytes_max, below)
            assert read_bytes(with_frames=True) == ([each.framed for each in got], end)
            assert read_bytes(with_frames=False) == ([each.batch.data for each in got], end)
        assert latest._size_bytes <= BYTES_MAX
    assert found > 200
    log.abandon()


def test_what_compaction_has_rewritten_is_read_from_the_log() -> None:
    files, latest = disk(), LatestBatches()
    log = Log.open(files, DIRECTORY, PARTITION, LogOptions(compaction=CompactionOptions()))

    def write() -> None:
        latest.add(*log.append([encode_batch([b"v"], 0, keys=[b"k"])], EPOCH), log.last_append)
        sync(log)

    write()
    write()
    compact(files, log, settled_below=0, now_ms=0)
    write()
    assert latest.read(log, 0, EVERYTHING, EVERYTHING) == []
    assert latest.read(log, 2, EVERYTHING, EVERYTHING) == log.read(2, EVERYTHING, EVERYTHING) != []
    log.abandon()
