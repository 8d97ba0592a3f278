"""A gateway and a broker are killed while devices send jobs and readings: an account of each of them."""

from __future__ import annotations

import signal
import threading
import time
from collections import Counter
from contextlib import ExitStack, closing

import pytest

from millpond.testing import LocalCluster
from tests.integration.gateway.mqtt_devices import Device, gateway, properties, told
from tests.support.awake import awake

pytestmark = pytest.mark.proofs


JOBS = 150
"""Of each sender, and as many readings."""
SENDERS = 2
WORKERS = 3
UNDER_WAY = 20
WAIT_SECONDS = 60


class Sender(Device):
    """Sends its jobs and readings one after the other, some of them under way at a time."""

    def __init__(self, name, *gateways):
        self.sent: dict[int, str] = {}
        """Without a PUBACK, by the number of the message."""
        self.repeated: set[str] = set()
        """Those that were under way when a connection was lost: they may be stored twice."""
        self._publishing: str | None = None
        """Handed over to paho, which has not said its number yet."""
        self._early: set[int] = set()
        """Numbers whose PUBACK came before `publish` returned them."""
        self._lock = threading.Lock()
        """Not held while `publish` runs, which needs a lock that paho holds while it calls `acknowledged`."""
        self._room = threading.Semaphore(UNDER_WAY)
        super().__init__(name, *gateways)

    def send_all(self):
        for number in range(JOBS):
            job = f"{self.name}/{number}"
            self._send("$queue/jobs", job)
            self._send(f"readings/{self.name}", f"reading of {job}")
            time.sleep(0.005)

    def _send(self, topic, text):
        self._room.acquire()
        with self._lock:
            self._publishing = text
        message = self.client.publish(topic, text, qos=1, properties=properties(partition_key=text))
        with self._lock:
            self._publishing = None
            if message.mid in self._early:
                self._early.remove(message.mid)
            else:
                self.sent[message.mid] = text

    def acknowledged(self, number):
        with self._lock:
            if self.sent.pop(number, None) is None:
                self._early.add(number)
        self._room.release()

    def connected(self):
        with self._lock:
            self.repeated.update(self.sent.values())
            if self._publishing is not None:
                self.repeated.add(self._publishing)


class Worker(Device):
    """Notes each job, and then settles it."""

    def __init__(self, name, done, *gateways):
        self._done = done
        super().__init__(name, *gateways)

    def connected(self):
        self.client.subscribe("$queue/jobs", 1)

    def received(self, message):
        message_id = told(message)["message-id"]
        self._done.append((message.payload.decode(), message_id))
        self.client.publish("$queue/jobs/$ack", qos=1, properties=properties(message_id=message_id))


class Reader(Device):
    """Reads all readings in a session that outlives its connections."""

    def __init__(self, name, *gateways):
        self.readings: Counter[str] = Counter()
        self.connections = 0
        super().__init__(name, *gateways, keeps=True)

    def connected(self):
        self.connections += 1

    def received(self, message):
        self.readings[message.payload.decode()] += 1


def account(found: Counter[str], wanted: set[str], senders: list[Sender]) -> None:
    """Everything is there, and twice only what was sent again."""
    assert found.keys() == wanted
    twice = {text for text, count in found.items() if count > 1}
    assert twice <= set().union(*(sender.repeated for sender in senders))


def test_nothing_is_lost_when_a_gateway_and_a_broker_are_killed():
    done: list[tuple[str, str]] = []
    with ExitStack() as stack:
        cluster = stack.enter_context(LocalCluster(3))
        gateways = [stack.enter_context(gateway(cluster.bootstrap)) for _ in range(2)]
        reader = stack.enter_context(closing(Reader("reader", *gateways)))
        reader.subscribe("readings/#")
        for number in range(WORKERS):
            first = number % 2
            worker = Worker(f"worker-{number}", done, gateways[first], gateways[1 - first])
            stack.enter_context(closing(worker))
        senders = [stack.enter_context(closing(Sender(f"sender-{n}", *gateways))) for n in range(SENDERS)]
        threads = [threading.Thread(target=sender.send_all) for sender in senders]
        for thread in threads:
            thread.start()
        client = stack.enter_context(cluster.sync_client())
        ends_at = awake() + WAIT_SECONDS

        def until(holds):
            while not holds():
                assert awake() < ends_at, (len(done), len(reader.readings), [s.sent for s in senders])
                time.sleep(0.05)

        until(lambda: len(done) > JOBS * SENDERS // 4)
        gateways[0].process.send_signal(signal.SIGKILL)
        until(lambda: len(done) > JOBS * SENDERS // 2)
        cluster.kill(0)
        for thread in threads:
            thread.join()
        until(lambda: not any(sender.sent for sender in senders))
        until(lambda: client.admin.describe_queue("jobs", "worker").oldest_seconds == 0)
        until(lambda: len(reader.readings) == JOBS * SENDERS)
        queue = client.admin.describe_queue("jobs", "worker")
        stored = sum(client.admin.list_offsets("jobs", at="end").values())
        with client.consumer("mqtt.messages", stop="end") as consumer:
            readings = Counter(record.value.decode() for record in consumer)
    assert not any(sender.refused for sender in senders)
    jobs = {f"{sender.name}/{number}" for sender in senders for number in range(JOBS)}
    account(Counter(job for job, _ in set(done)), jobs, senders)
    assert stored == len({message_id for _, message_id in done}), "and nothing else was stored"
    assert (queue.ready, queue.leased, queue.waiting, queue.dead) == (0, 0, 0, 0), "all of it is settled"
    account(readings, {f"reading of {job}" for job in jobs}, senders)
    assert reader.readings.keys() == readings.keys()
    assert all(count <= readings[text] * reader.connections for text, count in reader.readings.items())
