"""A group never passes a record that its program has not finished, or that nobody has chosen to skip."""

from __future__ import annotations

import shlex
from contextlib import suppress

import pytest

from millpond.errors import OffsetOutOfRange
from tests.support.waiting import block_until


def stop_in_a_loop(consumer):
    for record in consumer:
        if record.offset == 3:
            break


def fail_in_a_batch(consumer):
    with suppress(OSError):
        consumer.poll(3, min_records=3)
        consumer.poll(3, min_records=3)
        raise OSError


def commit_and_leave(consumer):
    stop_in_a_loop(consumer)
    consumer.commit()


def poll_to_the_end(consumer):
    while not consumer.finished:
        consumer.poll(min_records=10)


def offsets_read(client, name, **options):
    with client.consumer(name, group=name, stop="end", **options) as consumer:
        return [record.offset for record in consumer]


@pytest.mark.everyday
@pytest.mark.parametrize(
    ("program", "resumes_at"),
    [(stop_in_a_loop, 3), (fail_in_a_batch, 3), (commit_and_leave, 4), (poll_to_the_end, 10), (list, 10)],
)
def test_the_next_run_starts_at_the_first_unfinished_record(sync_client, name, program, resumes_at):
    sync_client.admin.create_topic(name, partitions=1)
    with sync_client.producer() as producer:
        producer.send_many(name, [b"v"] * 10)
    with sync_client.consumer(name, group=name, stop="end") as consumer:
        program(consumer)
    assert offsets_read(sync_client, name) == list(range(resumes_at, 10))


def test_a_group_continues_after_a_trim_and_raises_after_retention(sync_client, name):
    admin = sync_client.admin
    admin.create_topic(name, partitions=1, config={"segment_bytes": 4096})
    assert offsets_read(sync_client, name) == []
    with sync_client.producer(compression="none") as producer:
        producer.send_many(name, [b"v"] * 5)
        admin.trim_topic(name, before=3)
        with pytest.raises(OffsetOutOfRange):
            offsets_read(sync_client, name, on_gap="raise")
        assert offsets_read(sync_client, name) == [3, 4]
        for _ in range(20):
            producer.send(name, bytes(3000))
    admin.alter_topic(name, config={"retention_bytes": 4096})
    block_until(lambda: admin.list_offsets(name)[name, 0] >= 22, "retention has run")
    for _ in range(2):
        with pytest.raises(OffsetOutOfRange) as raised:
            offsets_read(sync_client, name)
        assert raised.value.offset == 5
    assert shlex.split(raised.value.remedy.rpartition(":")[2])[-5:] == [name, "--topic", name, "--shift", "0"]
    admin.reset_offsets(name, name, shift=0)
    assert offsets_read(sync_client, name) == list(range(admin.list_offsets(name)[name, 0], 25))


def test_a_group_with_an_end_notices_that_all_its_records_are_gone(sync_client, name):
    sync_client.admin.create_topic(name, partitions=2)
    with sync_client.producer() as producer:
        producer.send(name, b"v", partition=0, priority="low")
        assert offsets_read(sync_client, name) == [0]
        for priority in "normal", "low":
            producer.send(name, b"v", partition=0, priority=priority)
    for topic in name, f"{name}.low":
        sync_client.admin.trim_topic(topic, before="end")
    with pytest.raises(OffsetOutOfRange):
        offsets_read(sync_client, name, on_gap="raise")
    with sync_client.consumer(name, group=name, stop="end") as consumer:
        assert (list(consumer), consumer.records_skipped) == ([], 2)
    sync_client.admin.reset_offsets(name, name, shift=0)
    assert offsets_read(sync_client, name, on_gap="raise") == []
