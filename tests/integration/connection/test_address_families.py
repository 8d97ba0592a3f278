"""Every listener on a wildcard address takes IPv4 and IPv6, whichever of the two wildcards it was given."""

from __future__ import annotations

import socket
import urllib.request

import pytest
from confluent_kafka.admin import AdminClient

from millpond._local.ports import free_ports
from millpond._runner.forks import _resolve_address
from millpond._streams.notices import Offer
from millpond._transport.connection.channel import Link
from millpond.cli.liveness import answering
from millpond_broker.observe.http import HttpServer
from tests.support.gateway import running
from tests.support.waiting import WAIT_SECONDS

LOOPBACKS = ("127.0.0.1", "::1")


def has_ipv6_loopback():
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        return False
    return True


pytestmark = pytest.mark.skipif(not has_ipv6_loopback(), reason="NOT TESTED: this machine has no IPv6")


@pytest.fixture(params=["0.0.0.0", "[::]"])
def wildcard(request):
    return request.param


def check_reachable(address):
    for host in LOOPBACKS:
        socket.create_connection((host, int(address.rpartition(":")[2])), WAIT_SECONDS).close()


def test_gateways_take_both_and_kafka_names_the_address_that_its_client_has_used(cluster, wildcard):
    protocols = ("http", "schemas", "mqtt", "kafka")
    options = [f"--{protocol}={wildcard}:0" for protocol in protocols]
    with running(cluster.bootstrap, *options) as gateway:
        for protocol in protocols:
            assert gateway.ready[protocol].startswith(f"{wildcard}:")
            check_reachable(gateway.ready[protocol])
        port = gateway.ready["kafka"].rpartition(":")[2]
        for host, in_address in zip(LOOPBACKS, ("127.0.0.1", "[::1]"), strict=True):
            found = AdminClient({"bootstrap.servers": f"{in_address}:{port}"}).list_topics(
                timeout=WAIT_SECONDS
            )
            assert host in [broker.host for broker in found.brokers.values()]


def test_the_health_check_of_a_worker_takes_both(wildcard):
    (port,) = free_ports(1)
    with answering(wildcard, port, list, str):
        for host in ("127.0.0.1", "[::1]"):
            with urllib.request.urlopen(f"http://{host}:{port}/", timeout=WAIT_SECONDS) as answer:
                assert answer.status == 200


async def test_the_health_check_of_a_broker_takes_both(wildcard):
    server = HttpServer({}, f"{wildcard}:0")
    try:
        check_reachable(await server.start())
    finally:
        await server.stop()


async def test_a_fork_can_look_up_the_address_of_a_direct_connection_over_ipv6():
    with socket.socket(socket.AF_INET6) as closed:
        closed.bind(("::1", 0))
        port = closed.getsockname()[1]
        link = Link(f"[::1]:{port}", "tests", lambda: None)
        with pytest.raises(ConnectionRefusedError):
            await link.connect_directly(Offer(port, b"ticket", b"receipt"))
        await link.close()
    assert _resolve_address(link.direct_address) == {("::1", port)}
