"""A client cannot reach one of two brokers, which is healthy for the cluster."""

import itertools
import socket
from collections import Counter
from contextlib import closing

import pytest

import millpond
import millpond.sync
from millpond._core.producer import accumulator
from millpond._core.producer.keyed import IdempotencyKey
from millpond._transport.producer.stream import ProduceStreams
from millpond.errors import PartialDelivery
from millpond.tasks import App
from millpond.tasks.backends import _fast_path as backend
from millpond.testing import LocalCluster
from tests.support.cluster import led_by


@pytest.fixture(scope="module")
def two():
    with LocalCluster(2, voters=1) as made:
        yield made


@pytest.fixture
def address(two, monkeypatch):
    """That of broker 1. Produce streams to broker 2 go to a port that never answers."""
    with socket.create_server(("127.0.0.1", 0)) as mute:
        pump, nowhere = ProduceStreams._pump_stream, f"127.0.0.1:{mute.getsockname()[1]}"

        def misled(self, link, stream):
            return pump(self, self._connection.link(nowhere) if stream.session.broker == 2 else link, stream)

        monkeypatch.setattr(ProduceStreams, "_pump_stream", misled)
        yield two.bootstrap.split(",")[0]


async def test_records_without_a_key_go_to_the_other_unless_the_call_may_be_repeated(address, monkeypatch):
    monkeypatch.setattr(accumulator, "ORDER_SECONDS", 0.0)
    async with millpond.connect(address) as client, client.producer(batch_bytes=2000) as producer:
        await client.admin.create_topic("t", partitions=2)
        near, far = await led_by(client, "t", 1), await led_by(client, "t", 2)
        result = await producer.send_many("t", [bytes(1500)] * 10)
        assert result.partitions == [near] * 10
        assert sorted(result.offsets) == list(range(10))
        assert [(await producer.send("t", b"v")).partition for _ in range(4)] == [near] * 4
        key = next(key for key in "abcdefghijkl" if IdempotencyKey(key).partition(2) == far)
        with pytest.raises(PartialDelivery):
            await producer.send_many("t", [b"v"], idempotency_key=key, timeout=1.5)
        await producer.close(timeout=0.01)


def test_jobs_go_to_the_other(address, monkeypatch):
    turns = itertools.count()
    monkeypatch.setattr(backend, "partition_in_turn", lambda count: next(turns) % count)
    with closing(App("shop", bootstrap=address, timeout=30)) as app:
        task = app.task(name="nothing")(lambda number: number)
        for number in range(4):
            task.enqueue(number)
        task.enqueue_many([(number,) for number in range(40)])
    with millpond.sync.connect(address) as client:
        (lane,) = (it.name for it in client.admin.list_topics() if it.name.endswith("default"))
        stored = Counter()
        for partition in client.admin.describe_topic(lane).partitions:
            stored[partition.leader] += partition.log_end
    assert dict(stored) == {1: 44, 2: 0}
