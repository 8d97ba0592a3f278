"""Polling an embedded queue for batches."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

from millpond import embedded


def test_a_poll_waits_for_min_records_and_its_batch_can_be_committed(tmp_path):
    with ThreadPoolExecutor() as pool, embedded.open(tmp_path, partitions=2) as queue:
        polling = pool.submit(queue.consume("g").poll, min_records=8, timeout=600)
        for number in range(8):
            queue.produce_many([(b"%d" % number, b"v")])
        records = polling.result(30)
        assert len(records) == len(list(queue.consume("g", stop="end"))) == 8
        queue.commit("g", records)
        assert not list(queue.consume("g", stop="end"))


def test_reading_continues_after_a_poll_has_timed_out(tmp_path):
    with embedded.open(tmp_path, partitions=1) as queue:
        consumer = queue.consume("g")
        queue.produce_many([(None, b"v")] * 3)
        assert len(consumer.poll(2)) == 2
        assert len(consumer.poll(min_records=5, timeout=0.01)) == 1
        assert consumer.poll(timeout=0) == []
        assert not consumer.finished
        queue.produce_many([(None, b"later")])
        assert next(consumer).value == b"later"


@pytest.mark.parametrize("end", [{"stop": "end"}, {"timeout": 0}])
def test_a_poll_does_not_wait_past_the_end_of_reading(tmp_path, end):
    with embedded.open(tmp_path) as queue:
        queue.produce_many([(None, b"v")])
        consumer = queue.consume("g", **end)
        assert len(consumer.poll(min_records=5, timeout=600)) == 1
        assert consumer.finished
