"""What a producer writes and refuses, in each form."""

from __future__ import annotations

import math
import time
from datetime import UTC, datetime, timedelta

import mmh3
import pytest

from millpond.errors import ClientClosed, InvalidRecord, RecordTooLarge
from tests.contract.differences import expected
from tests.contract.forms import FAST_PATH, FORMS, outcome
from tests.support.waiting import block_until


@pytest.fixture(scope="module", params=[*FORMS, FAST_PATH])
def way(request):
    return request.param


def test_a_record_is_where_its_acknowledgement_says(make):
    queue = make(3)
    place = queue.send(b"value", b"key")
    (record,) = queue.records()
    assert (record.topic, record.partition, record.offset) == (queue.topic, *place)
    assert (record.key, record.value, dict(record.headers)) == (b"key", b"value", {})
    assert abs(record.datetime - datetime.now(UTC)) < timedelta(hours=1)


def test_a_key_goes_to_the_partition_that_murmur3_says(make):
    queue = make(7)
    keys = [b"", b"a", b"customer-7", "naïve".encode(), bytes(range(256)), *(b"%d" % n for n in range(50))]
    partitions = [mmh3.hash(key, seed=0, signed=False) % 7 for key in keys]
    assert [queue.send(b"v", key)[0] for key in keys] == partitions
    assert [number for number, _ in queue.send_many([(key, b"v") for key in keys])] == partitions


def test_many_records_are_answered_in_their_order_and_keep_it_in_each_partition(make):
    queue, pairs = make(4), [(b"%d" % (n * 7919 % 13), b"%d" % n) for n in range(500)]
    queue.send(b"before", b"3")
    assert queue.send_many([]) == []
    places = queue.send_many(pairs)
    stored = {(each.partition, each.offset): (each.key, each.value) for each in queue.records()}
    assert ([stored[place] for place in places], len(stored)) == (pairs, 501)
    for partition in {number for number, _ in places}:
        offsets = [offset for number, offset in places if number == partition]
        assert offsets == list(range(offsets[0], offsets[0] + len(offsets)))


def test_a_call_that_is_larger_than_a_batch_is_stored_whole(queue):
    values = [b"%d" % n for n in range(2000)] + [bytes(400_000)] * 7
    assert queue.send_many([(b"k", value) for value in values]) == [(0, n) for n in range(2007)]
    assert [record.value for record in queue.records()] == values


def test_none_and_empty_are_told_apart(queue):
    pairs = [(key, value) for key in (None, b"", b"k") for value in (None, b"", b"v")]
    for key, value in pairs:
        queue.send(value, key)
    queue.send_many(pairs)
    assert [(record.key, record.value) for record in queue.records()] == 2 * pairs


def test_buffers_are_taken_for_bytes(queue):
    queue.send(bytearray(b"v"), memoryview(b"k"))
    queue.send_many([(bytearray(b"k"), memoryview(b"v"))])
    assert [(record.key, record.value) for record in queue.records()] == [(b"k", b"v")] * 2


def test_headers_keep_their_order_and_a_time_to_live_is_one_more(queue):
    queue.send(b"v", headers=[("h", b"1"), ("other", b""), ("h", b"2")])
    before_ms = time.time() * 1000
    queue.send(b"v", headers={"kind": b"mail"}, ttl=timedelta(hours=1))
    first, second = queue.records()
    assert first.headers.multi_items() == (("h", b"1"), ("other", b""), ("h", b"2"))
    assert second.headers["kind"] == b"mail"
    assert before_ms - 1 <= int(second.headers["millpond-expires"]) - 3_600_000 <= time.time() * 1000 + 1


def test_every_priority_is_among_the_records_that_consumers_read(queue):
    assert [queue.send(name.encode(), priority=name) for name in ("low", "normal")] == [(0, 0), (0, 0)]
    assert sorted(record.value for record in queue.records()) == [b"low", b"normal"]


def test_bad_records_and_options_are_refused_with_nothing_written(queue):
    cases = [
        ({"value": "text"}, "TypeError"),
        ({"value": 7}, "TypeError"),
        ({"key": "text"}, "TypeError"),
        ({"headers": {"kind": "text"}}, "TypeError"),
        ({"headers": {"kind": bytes(2 << 20)}}, "RecordTooLarge"),
        ({"priority": "urgent"}, "ValueError"),
        ({"ttl": 0}, "ValueError"),
        ({"ttl": math.nan}, "ValueError"),
        ({"ttl": "1h"}, "TypeError"),
    ]
    assert [outcome(queue.send, **{"value": b"v"} | bad) for bad, _ in cases] == [name for _, name in cases]
    assert outcome(queue.send_many, [(b"k", b"fine"), (b"k", "text")]) == "TypeError"
    assert queue.records() == []


def test_a_record_of_one_byte_too_many_is_refused_with_its_whole_call(make, form):
    queue = make(record_bytes_max=10)
    with pytest.raises(RecordTooLarge) as caught:
        queue.send(b"678901", b"12345")
    assert (caught.value.size_bytes, caught.value.limit_bytes) == (11, 10)
    assert caught.value.outcome == "not_written"
    with pytest.raises(RecordTooLarge):
        queue.send_many([(b"fine", b"fine"), (b"12345", b"678901")])
    assert queue.send(b"67890", b"12345") == (0, 0)
    seen = outcome(make(record_bytes_max=100).send, bytes(60), headers={"h": bytes(60)})
    assert seen == expected("a record that is too large only with its headers", form)


def test_a_compacted_log_refuses_records_without_a_key(make, form):
    queue = make(cleanup_policy="compact")
    with pytest.raises(InvalidRecord, match="needs a key"):
        queue.send(b"v")
    seen = outcome(queue.send_many, [(b"k", b"v"), (None, b"v")])
    assert seen == expected("a batch with one keyless record for a compacted log", form)
    assert [record.key for record in queue.records()] == ([b"k"] if seen == "PartialDelivery" else [])
    assert outcome(queue.send, b"v", b"k", priority="high") == expected("a priority in a compacted log", form)


def test_a_closed_producer_takes_nothing_and_can_be_closed_again(queue):
    queue.close_producer()
    queue.close_producer()
    with pytest.raises(ClientClosed):
        queue.send(b"v")
    with pytest.raises(ClientClosed):
        queue.send_many([(None, b"v")])
    with pytest.raises(ClientClosed):
        queue.schedule(b"v", delay=1)


def test_a_scheduled_message_is_replaced_cancelled_or_arrives_with_all_that_it_had(queue):
    assert (queue.cancel("a"), queue.find_scheduled("a")) == (False, None)
    at = datetime.now(UTC).replace(microsecond=0) + timedelta(hours=1)
    queue.schedule(b"old", at=at, id="a")
    queue.schedule(b"gone", cron="0 0 29 2 *", id="b")
    found = queue.find_scheduled("a")
    assert (found.id, found.value, found.at) == ("a", b"old", at)
    assert (queue.find_scheduled("b").at.month, queue.find_scheduled("b").at.day) == (2, 29)
    assert (queue.cancel("b"), queue.cancel("b"), queue.records()) == (True, False, [])
    queue.schedule(b"new", b"k", delay=0, id="a", headers={"due": b"mine"})
    (record,) = block_until(queue.records)
    assert (record.key, record.value, dict(record.headers)) == (b"k", b"new", {"due": b"mine"})
    assert not queue.cancel("a")


def test_a_cancellation_with_a_version_spares_a_replacement(queue):
    at = datetime.now(UTC) + timedelta(hours=1)
    queue.schedule(b"old", at=at, id="a")
    seen = queue.find_scheduled("a").version
    for value, options in ((b"new", {"at": at}), (b"old", {"delay": 60}), (b"old", {"at": at, "key": b"k"})):
        queue.schedule(value, id="a", **options)
        assert not queue.cancel("a", if_version=seen)
    assert queue.cancel("a", if_version=queue.find_scheduled("a").version)


def test_the_runs_of_a_recurring_message_share_its_version(queue):
    queue.schedule(b"tick", every=1, ttl=60, id="a")
    seen = queue.find_scheduled("a").version
    block_until(queue.records)
    assert queue.cancel("a", if_version=seen)


def test_schedules_that_make_no_sense_are_refused(queue, form):
    too_far = expected("a schedule with an oversized ID, or over ten years ahead", form)
    cases = [
        ({}, "TypeError"),
        ({"delay": 1, "at": datetime.now(UTC)}, "TypeError"),
        ({"delay": -1}, "ValueError"),
        ({"delay": 1, "ttl": 0}, "ValueError"),
        ({"delay": 1, "priority": "urgent"}, "ValueError"),
        ({"delay": 1, "id": ""}, "ValueError"),
        ({"delay": 1, "id": "x" * 5000}, too_far),
        ({"every": 60}, "TypeError"),
        ({"cron": "often", "id": "a"}, "InvalidRequest"),
        ({"cron": "@daily", "id": "a", "timezone": "Nowhere"}, "InvalidRequest"),
        ({"delay": timedelta(days=4000)}, too_far),
    ]
    assert [outcome(queue.schedule, b"v", **bad) for bad, _ in cases] == [name for _, name in cases]


def test_the_forms_differ_in_what_a_send_takes_and_a_schedule_returns(queue, form):
    for options in ({"partition": 0}, {"timestamp": datetime.now(UTC)}, {"timeout": 60}):
        assert outcome(queue.send, b"v", **options) == expected(
            "a send with partition, timestamp or timeout", form
        )
    returned = repr(queue.schedule(b"v", delay=3600)).partition("(")[0]
    assert returned == expected("the result of schedule", form)
