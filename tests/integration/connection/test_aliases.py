"""A client uses bootstrap addresses for brokers whose advertised addresses fail (rule N3)."""

from __future__ import annotations

import asyncio
import os
import re
import subprocess
import sys
import urllib.request
from functools import partial

import pytest

import millpond
from millpond._transport.admin import status
from millpond._transport.connection import aliases, detours
from tests.support.cluster import values
from tests.support.misadvertised import MisadvertisedCluster, dead_addresses
from tests.support.proxy import Wire
from tests.support.waiting import until

pytestmark = pytest.mark.proofs

FORKING_PROGRAM = """
import os, millpond.sync

def send():
    with millpond.sync.connect() as client, client.producer() as producer:
        for number in range(9):
            producer.send("t", b"x", partition=number % 3)

send()
if os.fork():
    assert os.wait()[1] == 0
else:
    send()
"""


@pytest.fixture(scope="module")
def dead_address():
    with dead_addresses() as new:
        yield new


@pytest.fixture(scope="module")
def three(dead_address):
    with MisadvertisedCluster(3, dead_address, secure=True, config={"security.required": True}) as cluster:
        with cluster.sync_client() as client:
            client.admin.create_topic("t", partitions=3)
        yield cluster


@pytest.fixture(autouse=True)
def _allow_for_a_busy_machine(monkeypatch):
    monkeypatch.setattr(aliases, "ALIAS_PROBE_SECONDS", 30)
    monkeypatch.setattr(status, "ANSWER_SECONDS", 30)


def direct_streams(cluster, index):
    with urllib.request.urlopen(f"http://{cluster.http_address(index)}/metrics") as response:
        return float(re.search(r"^\w*direct_streams\S* (\S+)", response.read().decode(), re.MULTILINE)[1])


async def send_to_all(client, topic):
    await client.admin.create_topic(topic, partitions=3)
    async with client.producer() as producer:
        for partition in range(3):
            await producer.send(topic, b"x", partition=partition)
    assert await values(client, topic) == [b"x"] * 3


@pytest.mark.everyday
async def test_every_broker_gets_a_direct_connection_at_its_bootstrap_address(three, caplog):
    async with three.client() as client, client.producer() as producer:

        async def all_are_direct():
            for number in range(30):
                await producer.send("t", b"x", partition=number % 3)
            return all(direct_streams(three, index) for index in range(3))

        await until(all_are_direct)
        assert not (await status.survey(client.connection, client.connection.deadline(None))).silent
    assert "tunnel" not in caplog.text


def test_a_synchronous_program_and_its_forked_child_need_no_tunnel(three):
    environment = os.environ | {
        "MILLPOND_BOOTSTRAP": three.bootstrap,
        "MILLPOND_CA": three.ca,
        "MILLPOND_TOKEN": three.admin_token,
    }
    command = [sys.executable, "-c", FORKING_PROGRAM]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=90, check=True)
    assert "tunnel" not in done.stderr


@pytest.mark.parametrize(("listed", "tunnelled"), [(2, {3}), (1, {1, 2, 3})])
async def test_an_incomplete_list_needs_tunnels(three, caplog, listed, tunnelled):
    bootstrap = ",".join(three.bootstrap.split(",")[:listed])
    async with millpond.connect(bootstrap, ca=three.ca, token=three.admin_token) as client:
        await send_to_all(client, f"listed-{listed}")
        assert {each for each in (1, 2, 3) if client.connection.link(each).is_tunnelled} == tunnelled
    assert caplog.text.count("address of every broker") == 1


async def test_an_address_that_moves_to_another_broker_is_no_longer_used(three):
    with Wire(three.target(3)) as balancer:
        bootstrap = ",".join([*three.bootstrap.split(",")[:2], balancer.address])
        async with millpond.connect(bootstrap, ca=three.ca, token=three.admin_token) as client:
            await send_to_all(client, "before")
            assert client.connection.link(3).address == balancer.address
            balancer._target = three.target(1)
            balancer.cut()
            await send_to_all(client, "after")
            assert client.connection.link(3).address != balancer.address


async def test_a_broker_that_is_down_at_the_start_or_killed_later_needs_no_tunnel(three, caplog):
    await three.aio.stop(2)
    async with three.client() as client:
        await three.aio.restart(2)
        await send_to_all(client, "returned")
        three.kill(0)
        await three.aio.restart(0)
        await send_to_all(client, "restarted")
        assert ",".join(client.connection.link(each).address for each in (1, 2, 3)) == three.bootstrap
    assert "tunnel" not in caplog.text


@pytest.mark.parametrize("is_silent", [False, True])
async def test_no_call_to_a_single_broker_behind_a_mapped_port_fails(dead_address, monkeypatch, is_silent):
    failed = []
    monkeypatch.setattr(detours.Detours, "unreached", failed.append)
    async with MisadvertisedCluster(1, partial(dead_address, is_silent)) as cluster:
        with Wire(cluster.target(1)) as mapped:
            async with millpond.connect(mapped.address) as client:
                await send_to_all(client, "t")
    assert not failed


async def test_the_advertised_address_is_preferred_whenever_it_works(dead_address, monkeypatch):
    monkeypatch.setattr(aliases, "ADVERTISED_AGAIN_SECONDS", 0.05)
    monkeypatch.setattr(aliases, "HEAD_START_SECONDS", 30)
    with Wire(("127.0.0.1", int(dead_address().rpartition(":")[2]))) as advertised:
        async with MisadvertisedCluster(1, lambda: advertised.address) as cluster, asyncio.timeout(90):
            async with cluster.client() as client:
                assert client.connection.link(1).address == cluster.bootstrap
                advertised._target = cluster.target(1)
                await until(lambda: client.connection.link(1).address == advertised.address)
            async with cluster.client() as client:
                assert client.connection.link(1).address == advertised.address
