"""What users of other MQTT brokers have reported of shared subscriptions, sessions and queues, replayed here.

Each test says what happened there.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from contextlib import closing

import pytest

import millpond.sync
from bench.mqtt import PAYLOAD, close, line, publish
from millpond.testing import LocalCluster
from tests.integration.gateway.mqtt_devices import Device, Gateway, gateway
from tests.support.awake import awake
from tests.support.waiting import block_until

pytestmark = pytest.mark.proofs


@pytest.fixture(scope="module")
def mqtt(cluster: LocalCluster) -> Iterator[Gateway]:
    with gateway(cluster.bootstrap) as found:
        yield found


def test_what_a_client_had_when_it_was_closed_goes_to_another(mqtt, name):
    """Elsewhere, nobody else of the group got it."""
    first, second = Device("w-1", mqtt), Device("w-2", mqtt)
    first.subscribe(f"$queue/{name}")
    for payload in ("a", "b"):
        first.send(f"$queue/{name}", payload)
    assert sorted(first.next().payload for _ in range(2)) == [b"a", b"b"]
    second.subscribe(f"$queue/{name}")
    first.drop()
    assert sorted(second.jobs(2)) == ["a", "b"]
    second.close()


def test_members_that_are_away_keep_nothing_from_the_others(mqtt, name):
    """Elsewhere, some messages waited for clients with sessions that were kept."""
    away = [Device(f"w-{number}", mqtt, keeps=True) for number in range(3)]
    for device in away:
        device.subscribe(f"$queue/{name}")
        device.close()
    with closing(Device("w-4", mqtt)) as worker:
        worker.subscribe(f"$queue/{name}")
        for number in range(8):
            worker.send(f"$queue/{name}", str(number))
        assert sorted(worker.jobs(8)) == list("01234567")


def test_a_kept_session_works_again_without_a_new_subscription(mqtt, name):
    """Elsewhere, shared subscriptions began only with SUBSCRIBE, not for who came back."""
    for is_back in (False, True):
        with closing(Device("w-back", mqtt, keeps=True)) as worker:
            if not is_back:
                worker.subscribe(f"$queue/{name}")
            worker.send(f"$queue/{name}", "job")
            assert worker.jobs(1) == ["job"]


def test_a_backlog_is_delivered_to_its_end(mqtt, name, cluster: LocalCluster):
    """Elsewhere, with 23,000 messages waiting, deliveries stopped after the first 10,000."""
    with closing(Device("s", mqtt)) as sender:
        sender.send(f"$queue/{name}", PAYLOAD.decode())
    with millpond.sync.connect(cluster.bootstrap) as client, client.producer() as producer:
        producer.send_many(name, [PAYLOAD] * 12_000, partition=0)
        size = len(publish(f"$queue/{name}", 1, 1))

        async def drain() -> None:
            reader = await line(mqtt.port, "w-1", f"$queue/{name}", qos=1)
            await reader.until(12_001 * size)
            await close(reader)

        asyncio.run(drain())


def test_one_message_at_a_time_does_not_mean_one_a_while(mqtt, name):
    """Elsewhere, with one message in flight, a second's worth of messages took a minute."""
    with closing(Device("w", mqtt, receive_max=1)) as worker:
        worker.subscribe(f"$queue/{name}", settle="puback")
        for number in range(100):
            worker.client.publish(f"$queue/{name}", str(number), qos=1)
        started = awake()
        assert len([worker.next() for _ in range(100)]) == 100
        assert awake() - started < 20


def test_subscribers_go_on_under_load(mqtt, name):
    """Elsewhere, with many publishers and QoS 1, subscribers of a group fell silent."""
    senders = [Device(f"s-{number}", mqtt) for number in range(4)]
    workers = [Device(f"w-{number}", mqtt) for number in range(3)]
    for worker in workers:
        worker.subscribe(f"$queue/{name}", settle="puback")

    def send(sender: Device) -> None:
        for number in range(150):
            sender.client.publish(f"$queue/{name}", f"{sender.name}/{number}", qos=1)

    threads = [threading.Thread(target=send, args=(sender,)) for sender in senders]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    block_until(lambda: sum(worker.inbox.qsize() for worker in workers) >= 600)
    assert sum(worker.inbox.qsize() > 0 for worker in workers) > 1, "they share the work"
    for device in (*senders, *workers):
        device.close()


def test_publishers_are_answered_while_a_queue_is_purged(mqtt, name, cluster: LocalCluster):
    """Elsewhere, messages that were sent at that time were never acknowledged."""
    with closing(Device("s", mqtt)) as sender, millpond.sync.connect(cluster.bootstrap) as client:
        sender.subscribe(f"$queue/{name}", settle="puback")
        sender.unsubscribe(f"$queue/{name}")
        sent = [sender.client.publish(f"$queue/{name}", str(number), qos=1) for number in range(100)]
        client.admin.purge(name, "s")
        for message in sent:
            message.wait_for_publish(30)
        assert all(message.is_published() for message in sent)
        assert not sender.refused


def test_a_bound_queue_gets_wills_as_well(mqtt, name):
    """Elsewhere, a durable queue that was bound to all topics missed half of the wills."""
    with closing(Device("w", mqtt)) as worker:
        worker.send("$admin/queue/create", f'{{"name": "{name}", "binds": ["{name}/#"]}}')
        worker.subscribe(f"$queue/{name}")
        for number in range(3):
            device = Device(f"d-{number}", mqtt, will=(f"{name}/state", f"lost {number}"))
            device.drop()
        assert sorted(worker.jobs(3)) == ["lost 0", "lost 1", "lost 2"]


def test_a_first_consumer_gets_what_was_sent_before_it(mqtt, name):
    """Elsewhere, it got a new, empty queue, beside the one with the messages."""
    with closing(Device("s", mqtt)) as sender, closing(Device("w", mqtt)) as worker:
        sender.send(f"$queue/{name}", "early")
        worker.subscribe(f"$queue/{name}")
        assert worker.jobs(1) == ["early"]


def test_unsubscribing_is_answered_after_repeated_messages(mqtt, name):
    """Elsewhere, UNSUBSCRIBE was not answered once a client had sent a message again."""
    with closing(Device("w-1", mqtt)) as worker:
        worker.subscribe(f"$queue/{name}")
        for _ in range(2):
            worker.client.publish(f"$queue/{name}", "again", qos=1)
        worker.unsubscribe(f"$queue/{name}")
        worker.send(f"$queue/{name}", "after")


def test_another_gateway_delivers_when_one_is_lost(mqtt, name, cluster: LocalCluster):
    """Elsewhere, a client with a kept session did not get what was published between the loss of its node and
    its return on another one.
    """
    with gateway(cluster.bootstrap) as lost:
        worker = Device("w-1", lost, mqtt, keeps=True)
        worker.subscribe(f"$queue/{name}")
        lost.process.kill()
        with closing(Device("s", mqtt)) as sender:
            sender.send(f"$queue/{name}", "meanwhile")
        assert worker.jobs(1) == ["meanwhile"]
        worker.close()
