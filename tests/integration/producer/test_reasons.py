"""Who waits for a send is told what it waits for: in a warning soon, and in the error at the end."""

from __future__ import annotations

import asyncio
import socket
import time
from pathlib import Path
from random import Random

import pytest

import millpond
from millpond._core.backoff import Backoff
from millpond._core.producer import sender
from millpond._local.ports import free_ports
from millpond.errors import (
    BufferFull,
    ClusterUnavailable,
    DeliveryTimeout,
    InvalidRecord,
    OperationTimeout,
    Outcome,
    PartialDelivery,
    StorageFull,
)
from millpond.testing import LocalCluster
from millpond.v1 import metadata_pb2
from tests.integration.broker.disk_use import used_bytes
from tests.integration.producer.reading import records_of
from tests.sim.disk import SimFiles
from tests.support.scripted_broker import ScriptedBroker
from tests.support.served_broker import serving
from tests.support.waiting import until


async def test_a_full_disk_is_the_reason_of_every_send_that_waited_for_it(monkeypatch) -> None:
    # One attempt, and time for its answer: one that is unanswered at the time-out has an unknown outcome.
    monkeypatch.setattr(sender, "RETRY", Backoff(first_s=600.0, factor=2.0, max_s=600.0))
    monkeypatch.setattr(sender.SenderOptions, "stall_s", sender.STALL_SECONDS)
    disk = SimFiles(Random(8))
    async with serving(Path("/data"), files=disk) as served, millpond.connect(served.address) as client:
        await client.admin.create_topic("t", partitions=1)
        disk.capacity_bytes = used_bytes(disk, Path("/")) + 10_000
        async with client.producer(
            delivery_timeout=2.0, batch_bytes=50_000, buffer_bytes=100_000
        ) as producer:
            with pytest.raises(DeliveryTimeout, match=r"no space left for /data/.*free some") as late:
                await producer.send("t", b"x" * 40_000)
            assert isinstance(late.value.__cause__, StorageFull)
            assert (late.value.retriable, late.value.outcome) == (True, Outcome.NOT_WRITTEN)

            with pytest.raises(DeliveryTimeout, match=r"within 0.5 s: no space left for /data/"):
                await producer.send("t", b"x" * 40_000, timeout=0.5)
            with pytest.raises(PartialDelivery) as partial:
                await producer.send_many("t", [b"x" * 40_000])
            assert "no space left" in str(partial.value.failed[0])

        monkeypatch.undo()
        async with client.producer(batch_bytes=50_000, buffer_bytes=100_000) as producer:
            waiting = [producer.send_nowait("t", b"x" * 40_000) for _ in range(2)]
            await until(lambda: waiting[0]._batch.last_error is not None)
            with pytest.raises(OperationTimeout, match=r"flush did not end within 0\.2 s: no space left"):
                await producer.flush(timeout=0.2)
            with pytest.raises(
                DeliveryTimeout, match="buffer of 100000 bytes is full: no space left"
            ) as full:
                await producer.enqueue("t", b"x" * 40_000, timeout=0.1)
            assert isinstance(full.value.__cause__, BufferFull)
            disk.capacity_bytes = None
            assert [ack.offset for ack in await asyncio.gather(*waiting)] == [0, 1]


async def test_a_leader_that_cannot_be_reached_is_reported_soon_and_named_at_the_end(
    caplog: pytest.LogCaptureFixture,
) -> None:
    broker = ScriptedBroker()
    await broker.start()
    nobody = f"127.0.0.1:{free_ports(1)[0]}"
    broker.others = [metadata_pb2.Broker(id=2, address=nobody, state=metadata_pb2.BROKER_STATE_RUNNING)]
    broker.leaders = {0: 2}
    reached_not = f"the leader of t-0 could not be reached: {nobody} (connection refused)"
    try:
        async with (
            millpond.connect(broker.address) as client,
            client.producer(delivery_timeout=6.0) as producer,
        ):
            sending = asyncio.create_task(producer.send("t", b"v"))
            await until(lambda: f"{reached_not}; trying again" in caplog.messages)
            assert not sending.done(), "it is told while the client goes on trying"
            with pytest.raises(DeliveryTimeout) as late:
                await sending
        assert str(late.value) == f"no acknowledgement within 6 s: {reached_not}"
        assert isinstance(late.value.__cause__, ClusterUnavailable)
        assert (late.value.retriable, late.value.outcome) == (True, Outcome.NOT_WRITTEN)
        assert len(caplog.messages) == 1, "once, however often it tries"
    finally:
        await broker.stop()


async def test_nothing_is_written_to_a_leader_that_never_completes_a_connection() -> None:
    broker = ScriptedBroker()
    await broker.start()
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        broker.others = [metadata_pb2.Broker(id=2, address=address, state=metadata_pb2.BROKER_STATE_RUNNING)]
        broker.leaders = {0: 2}
        try:
            async with (
                millpond.connect(broker.address) as client,
                client.producer(delivery_timeout=4.5) as producer,
            ):
                delivery = await producer.enqueue("t", b"v")
                with pytest.raises(OperationTimeout, match=r"still waiting to send to broker 2|be reached"):
                    await producer.flush(timeout=0.1)
                with pytest.raises(DeliveryTimeout, match="the leader of t-0") as late:
                    await delivery
                await until(lambda: "could not be reached" in str(delivery._batch.delay_cause))
            assert late.value.outcome is Outcome.NOT_WRITTEN
        finally:
            await broker.stop()


@pytest.mark.proofs
async def test_a_leader_that_does_not_answer_is_named() -> None:
    with LocalCluster() as cluster:
        async with cluster.client() as client, client.producer() as producer:
            await client.admin.create_topic("t", partitions=1)
            await producer.send("t", b"before")
            cluster.pause(0)
            try:
                with pytest.raises(DeliveryTimeout, match=r"within 0\.2 s: .*the leader of t-0"):
                    await producer.send("t", b"v", timeout=0.2)
                with pytest.raises(OperationTimeout, match=r"within 0\.2 s: .*the leader of t-0"):
                    await producer.flush(timeout=0.2)
            finally:
                cluster.resume(0)
            await producer.flush()


@pytest.mark.parametrize(
    ("host", "advice"), [("127.0.0.1", ""), ("localhost", ". To start a local cluster, run: millpond up")]
)
async def test_a_cluster_that_cannot_be_reached_is_told_before_the_client_gives_up(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, host: str, advice: str
) -> None:
    port = free_ports(1)[0]
    monkeypatch.setattr("millpond._transport.connection.watch.DEFAULT_PORT", port)
    nobody = f"{host}:{port}"

    async def connect() -> None:
        async with millpond.connect(nobody, timeout=60.0):
            pytest.fail("nobody is there")

    connecting = asyncio.create_task(connect())
    await until(lambda: bool(caplog.messages))
    reason = f"no broker could be reached: {nobody} (connection refused)"
    assert caplog.messages == [f"{reason}; trying again{advice}"]
    assert not connecting.done()
    connecting.cancel()
    await asyncio.gather(connecting, return_exceptions=True)


async def test_a_record_that_the_broker_refuses_fails_alone(client: millpond.Client, topic: str) -> None:
    """Its neighbours in the batch are written once, in their order."""
    values = [b"%d" % number for number in range(1000)]
    now = int(time.time() * 1000)
    times = [now] * 1000
    times[7] = times[998] = now + 7_200_000
    async with client.producer() as producer:
        with pytest.raises(PartialDelivery) as partial:
            await producer.send_many(topic, values, timestamps=times, partition=0)
        assert list(partial.value.failed) == [7, 998]
        assert all("lies too far ahead" in str(error) for error in partial.value.failed.values())
        offsets = partial.value.result.offsets
        assert (offsets[6:9], offsets[997:]) == ([6, -1, 7], [996, -1, 997])

        deliveries = [
            producer.send_nowait(topic, b"late" if at > now else b"soon", timestamp=at, partition=0)
            for at in times[5:10]
        ]
        assert [(await delivery).offset for delivery in deliveries if delivery is not deliveries[2]] == [
            *range(998, 1002)
        ]
        with pytest.raises(InvalidRecord):
            await deliveries[2]
        await producer.flush()  # and it is none that nobody awaited
    there = [record.value for record in await records_of(client, topic)]
    assert there == [*values[:7], *values[8:998], values[999], *[b"soon"] * 4]
