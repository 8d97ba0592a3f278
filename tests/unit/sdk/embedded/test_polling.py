"""Polling an embedded queue for batches."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

from millpond import embedded
from tests.support.waiting import block_until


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


@pytest.mark.parametrize(("on_bad_record", "values"), [("deliver", [1, b"two", 3]), ("reject", [1, 3])])
def test_a_worker_dead_letters_an_invalid_message(tmp_path, on_bad_record, values):
    with embedded.open(tmp_path, partitions=1) as queue:
        queue.produce_many([(None, b"1"), (None, b"two"), (None, b"3")])
        with queue.worker("g", value_deserializer=int, on_bad_record=on_bad_record) as worker:
            messages = worker.poll(min_records=len(values), timeout=30)
            assert [message.value for message in messages] == values
            for message in messages:
                message.ack().result(30)
        block_until(lambda: queue.describe("g").dead == 1)


def test_a_worker_fills_its_batches_from_a_backlog(tmp_path, monkeypatch):
    monkeypatch.setattr("millpond.embedded.worker.FILL_SECONDS", 600)
    with embedded.open(tmp_path, partitions=3) as queue:
        queue.produce_many([(b"%d" % number, b"v") for number in range(400)])
        with queue.worker("g") as worker:
            next(worker).ack()
            sizes = []
            for wanted in (70, 100, 100, 100, 100):
                messages = worker.poll(wanted, timeout=600)
                sizes.append(len(messages))
                for message in messages:
                    message.ack()
    assert sizes == [70, 100, 100, 100, 29]


def test_a_worker_waits_for_min_records(tmp_path):
    with ThreadPoolExecutor() as pool, embedded.open(tmp_path) as queue, queue.worker("g") as worker:
        polling = pool.submit(worker.poll, min_records=8, timeout=600)
        for _ in range(8):
            queue.produce(None, b"v")
        messages = polling.result(30)
        assert len(messages) == 8
        for message in messages:
            message.ack()
        assert worker.poll(min_records=2, timeout=0) == []
