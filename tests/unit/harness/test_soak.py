"""The soak tells a cache that fills from a leak."""

import gc
import json
import tracemalloc

import pytest

from millpond import Headers, TopicPartition
from millpond._core.consumer.record_batch import PackedBatch
from millpond.wire.records.batch import encode_batch
from millpond_broker.observe import recent_batches
from millpond_broker.replication import latest_batches
from millpond_broker.storage.log import Log
from millpond_broker.storage.options import LogOptions
from millpond_gateway.mqtt.routing import log as mqtt_log
from tests.soak import caches, samples
from tests.soak.resources import Pools, Usage
from tests.support.builders.storage import DIRECTORY, EPOCH, PARTITION, batch, disk

ENTRIES = 400
FIRST_OFFSET = 2000  # Python shares small integers (up to 1,024 since 3.15), which then take no memory


@pytest.mark.parametrize(
    ("leak_mib_per_hour", "cache_mib_max", "wrong"),
    [
        (0, 32, []),
        (31, 32, ["gateway: memory_mib grow by 31.0 an hour, more than 30"]),
        (0, 10, ["cache of messages: 150.0% of its bound"]),
    ],
)
def test_only_a_cache_within_its_bound_may_grow(monkeypatch, leak_mib_per_hour, cache_mib_max, wrong):
    monkeypatch.setattr(samples, "print_result", print)
    run = []
    for minute in range(16):
        cached_mib = minute
        usage = Usage(60 + cached_mib + leak_mib_per_hour * minute / 60, 50, 9)
        fills = {"messages": caches.Fill(cached_mib << 20, cached_mib / cache_mib_max)}
        sample = samples.Sample(
            60 * minute, {"gateway": samples.ProcessSample(usage, Pools(0, 0), fills)}, 0, {}
        )
        run.append(samples.Sample.from_json(json.dumps(sample)))
    assert samples.judge(run, 15) == wrong


def filled_latest_batches():
    cache = latest_batches.LatestBatches()
    log = Log.open(disk(), DIRECTORY, PARTITION, LogOptions())
    log.append([batch(*[b"x"] * FIRST_OFFSET)], EPOCH)
    for _ in range(ENTRIES):
        cache.add(*log.append([batch(b"x" * 50)], EPOCH), log.last_append)
    log.abandon()
    return cache


def filled_recent_batches():
    cache = recent_batches.RecentBatches()
    for number in range(FIRST_OFFSET, FIRST_OFFSET + ENTRIES):
        cache.add(
            recent_batches.WrittenBatch((b"t", 0), number, number + 1, number << 30, number / 2, number / 3)
        )
    return cache


def filled_mqtt_log():
    log = mqtt_log.Log(None, None, None)
    log._ensure_partition(0)
    where = TopicPartition(mqtt_log.MESSAGES, 0)
    headers = [Headers({"qos": b"1"})]
    for _ in range(ENTRIES):
        read = PackedBatch(where, encode_batch([b"21.5"], 1, keys=[b"soak/readings/1"], headers=headers))
        assert list(mqtt_log.messages_of(read, wanted=bool))  # unpacks the columns, as a delivery does
        log._cache_batch(read)
    return log


def traced_bytes():
    gc.collect()  # also empties Python's free lists, which keep the memory of deleted integers and tuples
    return tracemalloc.get_traced_memory()[0]


@pytest.mark.parametrize(
    ("filled", "measure"),
    [
        (filled_latest_batches, caches.latest_batches_fill),
        (filled_recent_batches, caches.recent_batches_fill),
        (filled_mqtt_log, caches.mqtt_fill),
    ],
)
def test_no_more_memory_is_subtracted_than_a_cache_holds(filled, measure):
    tracemalloc.start()
    try:
        cache = filled()
        fill = measure([cache])
        before = traced_bytes()
        del cache
        after = traced_bytes()
    finally:
        tracemalloc.stop()
    assert (before - after) / 2 < fill.memory_bytes <= before - after


@pytest.mark.parametrize(
    ("filled", "measure", "module", "bound", "value"),
    [
        (filled_latest_batches, caches.latest_batches_fill, latest_batches, "BYTES_MAX", 8000),
        (filled_recent_batches, caches.recent_batches_fill, recent_batches, "BATCHES_MAX", 100),
        (filled_mqtt_log, caches.mqtt_fill, mqtt_log, "RECENT_BYTES_MAX", 100_000),
    ],
)
def test_a_bound_is_exceeded_by_an_overfull_cache_and_by_leaked_caches(
    monkeypatch, filled, measure, *, module, bound, value
):
    overfull = filled()
    monkeypatch.setattr(module, bound, value)
    full = filled()
    assert 0.9 < measure([full]).share <= 1
    assert measure([overfull]).share > 1
    assert measure([full] * (caches.PARTITIONS_MAX + 1)).share > 1
