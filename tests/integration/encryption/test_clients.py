"""Clients of brokers that use TLS: who gets in, and what everybody else is told, at once."""

from __future__ import annotations

import asyncio
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import millpond
from millpond._local.certificates import Authority, scopes_for
from millpond.backup import back_up, opened, restore
from millpond.errors import ClusterUnavailable, InvalidRequest
from millpond.testing import LocalCluster
from tests.support.awake import awake
from tests.support.waiting import until

pytestmark = pytest.mark.pythons


AT_ONCE_SECONDS = 10.0
"""A refusal takes milliseconds; a client that waits does so for its timeout."""
TIMEOUT_SECONDS = 60.0
REPLACED_SECONDS = 30.0
"""Brokers look at their files every two seconds."""


@pytest.fixture(scope="module")
def secure() -> Iterator[LocalCluster]:
    with LocalCluster(secure=True) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def mutual(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[LocalCluster, Authority]]:
    """A broker whose clients need a certificate. Its authority constrains names, as that of `init` does."""
    authority = Authority(tmp_path_factory.mktemp("certs"), scopes_for(["broker"]))
    own = authority.broker(["broker"])
    config = {
        "tls.certificate": str(own.certificate),
        "tls.key": str(own.key),
        "tls.client_ca": str(authority.certificate),
    }
    with LocalCluster(config=config) as cluster:
        yield cluster, authority


async def refusal(bootstrap: str, **options: object) -> str:
    """What a client is told that cannot connect, soon."""
    began = awake()
    with pytest.raises(ClusterUnavailable) as raised:
        await millpond.connect(bootstrap, timeout=TIMEOUT_SECONDS, **options)
    assert awake() - began < AT_ONCE_SECONDS
    return str(raised.value)


@pytest.mark.everyday
async def test_records_travel_encrypted_and_commands_take_the_authority(secure: LocalCluster) -> None:
    async with secure.client() as client:
        await client.admin.create_topic("orders", partitions=1)
        async with client.producer() as producer:
            await producer.send("orders", b"hello")
    assert secure.leader("orders") == 0
    command = [sys.executable, "-m", "millpond", "consume", "orders", "-b", secure.bootstrap]
    told = await asyncio.to_thread(subprocess.run, [*command, "--ca", secure.ca], capture_output=True)
    assert (told.stdout, told.stderr) == (b"hello\n", b"")
    told = await asyncio.to_thread(subprocess.run, command, capture_output=True)
    assert (told.returncode, told.stderr.count(b"\n")) == (1, 1)
    assert b"accepts encrypted connections only: give the certificate of its authority as ca" in told.stderr


async def test_a_client_that_does_not_fit_is_told_why_at_once(secure: LocalCluster, tmp_path: Path) -> None:
    other = Authority(tmp_path)
    assert "accepts encrypted connections only" in await refusal(secure.bootstrap)
    assert "authority that this client does not trust" in await refusal(
        secure.bootstrap, ca=other.certificate
    )
    with LocalCluster() as plain:
        assert "does not use TLS" in await refusal(plain.bootstrap, ca=secure.ca)


async def test_a_broker_can_ask_for_certificates_of_its_clients(
    mutual: tuple[LocalCluster, Authority], tmp_path: Path
) -> None:
    cluster, authority = mutual
    ca, own = authority.certificate, authority.client("billing")
    async with cluster.client(ca=ca, certificate=own.certificate, key=own.key) as client:
        assert await client.admin.list_topics() == []
    assert "requires a certificate of the client" in await refusal(cluster.bootstrap, ca=ca)
    foreign = Authority(tmp_path).client("billing")
    told = await refusal(cluster.bootstrap, ca=ca, certificate=foreign.certificate, key=foreign.key)
    assert f"does not accept this client's certificate, {foreign.certificate}" in told
    late = authority.client("late", days=0)
    told = await refusal(cluster.bootstrap, ca=ca, certificate=late.certificate, key=late.key)
    assert f"this client's certificate has expired; renew {late.certificate}" in told


async def test_a_client_uses_its_new_certificate_when_it_connects_again(tmp_path: Path) -> None:
    """Brokers change to another authority, for the certificates of clients."""
    first, second = Authority(tmp_path / "first"), Authority(tmp_path / "second")
    server, own, new = first.broker(["broker"]), first.client("billing"), second.client("billing")
    trusted = tmp_path / "clients.crt"
    shutil.copy(first.certificate, trusted)
    config = {
        "tls.certificate": str(server.certificate),
        "tls.key": str(server.key),
        "tls.client_ca": str(trusted),
    }
    with LocalCluster(config=config) as cluster:
        files = {"ca": first.certificate, "certificate": own.certificate, "key": own.key}
        async with cluster.client(**files, timeout=TIMEOUT_SECONDS) as client:
            await client.admin.create_topic("orders", partitions=1)
            for old, path in ((trusted, second.certificate), (own.certificate, new.certificate)):
                shutil.copy(path, old)
            shutil.copy(new.key, own.key)
            await cluster.aio.restart(0)
            async with client.producer() as producer:
                await producer.send("orders", b"hello")


async def test_a_broker_uses_a_new_certificate_without_a_restart(tmp_path: Path) -> None:
    authority = Authority(tmp_path / "certs")
    own = authority.broker(["broker"], days=0)
    config = {"tls.certificate": str(own.certificate), "tls.key": str(own.key)}
    ca = authority.certificate
    with LocalCluster(config=config) as cluster:
        assert "its certificate has expired: renew it there" in await refusal(cluster.bootstrap, ca=ca)
        assert "has expired on" in cluster.logs(0), "the broker says it, too"
        authority.broker(["broker"])
        await until(lambda: "certificate_replaced" in cluster.logs(0), seconds=REPLACED_SECONDS)
        async with cluster.client(ca=ca) as client:
            assert await client.admin.list_topics() == []
            own.certificate.write_text("damaged")
            await until(lambda: "certificate_not_replaced" in cluster.logs(0), seconds=REPLACED_SECONDS)
            async with cluster.client(ca=ca) as another:
                assert await another.admin.list_topics() == []


async def test_a_backup_of_a_cluster_with_client_certificates_is_not_restored_into_an_open_one(
    mutual, tmp_path
):
    cluster, authority = mutual
    own = authority.client("backup")
    options = {"ca": authority.certificate, "certificate": own.certificate, "key": own.key}
    async with cluster.client(**options) as client, opened(str(tmp_path)) as store:
        await client.admin.create_topic("secrets", partitions=1)
        await back_up(client, store)
        await client.admin.delete_topic("secrets")
        with LocalCluster() as exposed:
            async with exposed.client() as other:
                with pytest.raises(InvalidRequest):
                    await restore(other, store)
                assert await other.admin.list_topics() == []
