"""A synchronous call that waits several times has one timeout for all of its waits."""

from __future__ import annotations

from itertools import count
from types import SimpleNamespace

import pytest

from millpond._core.producer.accumulator import Accumulator
from millpond.errors import DeliveryTimeout, Outcome
from millpond.sync import producer as sync_producer

pytestmark = pytest.mark.everyday


def test_the_time_before_a_record_is_in_the_buffer_counts(millpond_cluster, millpond_topic, monkeypatch):
    now = [0.0]
    monkeypatch.setattr(sync_producer, "time", SimpleNamespace(monotonic=lambda: now[0]))

    def takes_an_hour(value: bytes) -> bytes:
        now[0] += 3600
        return value

    with millpond_cluster.sync_client() as client:
        client.admin.create_topic(millpond_topic, partitions=1)
        producer = client.producer(linger=60, value_serializer=takes_an_hour)
        with pytest.raises(DeliveryTimeout) as caught:
            producer.send(millpond_topic, b"v", timeout=3600)
        assert (caught.value.timeout, caught.value.outcome) == (3600, Outcome.UNKNOWN)


def test_a_poll_goes_on_after_a_callback_with_the_time_that_is_left(millpond_cluster, millpond_topic):
    with millpond_cluster.sync_client() as client:
        client.admin.create_topic(millpond_topic, partitions=1)
        client.producer().send(millpond_topic, b"v")
        consumer = client.consumer(
            millpond_topic, group=millpond_topic, on_assign=lambda _keys: client.admin.brokers()
        )
        poll, timeouts = consumer._inner.poll, []
        consumer._inner.poll = lambda count, timeout, **more: (
            timeouts.append(timeout) or poll(count, timeout, **more)
        )
        assert consumer.poll(timeout=60)
        assert timeouts[1] < timeouts[0]


def test_an_enqueue_waits_for_room_for_the_delivery_timeout(millpond_cluster, millpond_topic, monkeypatch):
    with millpond_cluster.sync_client() as client:
        client.admin.create_topic(millpond_topic, partitions=1)
        producer = client.producer(linger=60, buffer_bytes=1 << 20, delivery_timeout=3600)
        producer.enqueue(millpond_topic, bytes(600_000))
        monkeypatch.setattr(Accumulator, "join", lambda _self, _waiter: None)  # no room ever comes
        monkeypatch.setattr(Accumulator, "leave", lambda _self, _waiter: None)
        monkeypatch.setattr(sync_producer, "time", SimpleNamespace(monotonic=count(0, 3600).__next__))
        with pytest.raises(DeliveryTimeout) as caught:
            producer.enqueue(millpond_topic, bytes(600_000))
        assert (caught.value.timeout, caught.value.outcome) == (3600, Outcome.NOT_WRITTEN)


def test_the_time_before_an_enqueue_waits_for_room_counts(millpond_cluster, millpond_topic, monkeypatch):
    with millpond_cluster.sync_client() as client:
        client.admin.create_topic(millpond_topic, partitions=1)
        producer = client.producer(linger=60, buffer_bytes=1 << 20)
        producer.enqueue(millpond_topic, bytes(600_000))
        monkeypatch.setattr(Accumulator, "join", lambda _self, _waiter: None)  # no room ever comes
        monkeypatch.setattr(Accumulator, "leave", lambda _self, _waiter: None)
        monkeypatch.setattr(sync_producer, "time", SimpleNamespace(monotonic=count(0, 3600).__next__))
        with pytest.raises(DeliveryTimeout) as caught:
            producer.enqueue(millpond_topic, bytes(600_000), timeout=3600)
        assert (caught.value.timeout, caught.value.outcome) == (3600, Outcome.NOT_WRITTEN)
