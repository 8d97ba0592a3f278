"""The cache of recent MQTT messages keeps to its size."""

import tracemalloc

from millpond import Headers, RecordBatch, TopicPartition
from millpond.wire.records.batch import decode_batch, encode_batch
from millpond_gateway.mqtt.routing import log as mqtt_log

BYTES_MAX = 200_000
HEADERS = Headers({"qos": b"1"})


def test_messages_that_come_one_by_one_do_not_outgrow_the_cache(monkeypatch):
    monkeypatch.setattr(mqtt_log, "RECENT_BYTES_MAX", BYTES_MAX)
    log = mqtt_log.Log(None, None, None)
    log._ensure_partition(0)
    where = TopicPartition(mqtt_log.MESSAGES, 0)
    tracemalloc.start()
    try:
        for offset in range(1000):
            read = decode_batch(encode_batch([b"21.5"], 1, keys=[b"hall/heat"], headers=[HEADERS]))
            more = {"keys": read.keys, "headers": read.headers, "next_offset": offset + 1}
            log._cache_batch(RecordBatch(where, read.values, [offset], read.timestamps, **more))
        assert log.cached_batch(0, 999) is not None
        before, _ = tracemalloc.get_traced_memory()
        del log
        after, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert 0 < before - after <= BYTES_MAX
