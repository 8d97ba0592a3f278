"""The calls of a forked process fail as those of gRPC's core do. The fork itself is left out here."""

import asyncio
import socket
from contextlib import asynccontextmanager

import pytest

from millpond._core.cluster_view import Unreached
from millpond._runtime import process
from millpond._transport.connection.channel import Link, may_have_arrived
from millpond._transport.connection.connection import METADATA, NOTHING
from millpond._transport.connection.http2 import session
from millpond._transport.connection.tls import NEEDS_NO_TLS
from millpond.client import connect
from millpond.errors import ClusterUnavailable, OperationTimeout
from millpond.v1 import metadata_pb2
from tests.support.waiting import WAIT_SECONDS as WAIT

pytestmark = pytest.mark.pythons


@pytest.fixture(autouse=True)
def _as_after_a_fork(monkeypatch):
    monkeypatch.setattr(process, "is_grpc_usable", False)
    monkeypatch.setattr(session, "CONNECT_SECONDS", WAIT)


@asynccontextmanager
async def linked(address):
    link = Link(address, "tests", lambda: None)
    try:
        yield lambda timeout=WAIT, request=NOTHING: link.call(METADATA, "Describe", request, timeout)
    finally:
        await link.close()


async def test_a_refused_connection_is_known_to_have_sent_nothing():
    with socket.create_server(("127.0.0.1", 0)) as unused:
        address = f"127.0.0.1:{unused.getsockname()[1]}"
    async with linked(address) as describe:
        with pytest.raises(ClusterUnavailable) as failed:
            await describe()
    assert failed.value.tried == {address: Unreached.REFUSED}
    assert not may_have_arrived(failed.value)


async def test_an_http_port_and_a_port_without_tls_are_named(cluster):
    async def answer(reader, writer):
        writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        await reader.read()
        writer.close()

    async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        with pytest.raises(ClusterUnavailable) as failed:
            await connect(address)
    assert failed.value.tried == {address: Unreached.HTTP_PORT}
    with pytest.raises(ClusterUnavailable) as failed:
        await connect(cluster.bootstrap, tls=True)
    assert failed.value.tried == {cluster.bootstrap: NEEDS_NO_TLS}


async def test_many_calls_share_a_connection_with_one_that_exceeds_the_brokers_window(cluster):
    large = metadata_pb2.DescribeRequest(topics=["x" * 200] * 8_000)
    async with linked(cluster.bootstrap) as describe:
        answers = await asyncio.gather(describe(request=large), *(describe() for _ in range(300)))
    assert all(answer.brokers for answer in answers)


@pytest.mark.proofs
async def test_a_hung_broker_is_noticed_and_a_restarted_one_is_found_again(cluster, monkeypatch):
    monkeypatch.setattr(session, "KEEPALIVE_SECONDS", 5.0)  # the shortest that brokers allow
    async with linked(cluster.bootstrap) as describe:
        await describe()
        cluster.pause(0)
        with pytest.raises(OperationTimeout):
            await describe(0.05)
        with monkeypatch.context() as patches:
            patches.setattr(session, "KEEPALIVE_SECONDS", 0.01)  # from the next check on
            with pytest.raises(ClusterUnavailable, match="no answer to a ping") as failed:
                await describe()
        assert may_have_arrived(failed.value)
        cluster.kill(0)
        await cluster.aio.restart(0)
        assert (await describe()).brokers
