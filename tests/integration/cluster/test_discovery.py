"""Real brokers that know each other only by one DNS name."""

from __future__ import annotations

import re

import pytest

from millpond._local.certificates import Authority
from millpond._local.ports import free_ports
from millpond.testing import LocalCluster
from tests.support.cluster import healed, values
from tests.support.nameserver import NameServer

HOST = "brokers.test"
SERVICE = f"_millpond._tcp.{HOST}"


class NamedCluster(LocalCluster):
    """Three voters and a fourth broker, each on a host of its own."""

    def __init__(self, names, records, **options):
        super().__init__(4, voters=3, **options)
        self._names = names
        self._has_srv = records == "SRV"
        self._places = {}

    def _configure(self, directory):
        super()._configure(directory)
        (self._port,) = free_ports(1)
        name = SERVICE if self._has_srv else f"{HOST}:{self._port}"
        lines = f'voters = [1, 2, 3]\ndiscovery = "{name}"\nname_server = "127.0.0.1:{self._names.port}"'
        for i in range(4):
            self._replace(i, "voters", lines)
            self.place(i, f"127.0.0.{11 + i}")

    def _replace(self, i, key, lines):
        path = self._directory / f"broker-{i + 1}" / "broker.toml"
        path.write_text(re.sub(rf'(?m)^"{key}" = .*$', lines, path.read_text()))

    def place(self, i, host):
        """Where the broker listens from its next start."""
        port = free_ports(1)[0] if self._has_srv else self._port
        self._replace(i, "peer_listen", f'"peer_listen" = "{host}:{port}"')
        self._places[i] = host, port
        if self._has_srv:
            self._names.hosts[f"machine-{i}.test"] = [host]
            self._names.services[SERVICE] = [(f"machine-{n}.test", at) for n, (_, at) in self._places.items()]
        else:
            self._names.hosts[HOST] = [each for each, _ in self._places.values()]


@pytest.mark.parametrize("records", ["A", "SRV"])
async def test_brokers_found_a_cluster_by_one_name_and_follow_voters_that_move(records, tmp_path):
    """With TLS, whose certificate has only the shared name. One voter takes the other's former host."""
    authority = Authority(tmp_path)
    own = authority.broker([HOST])
    tls = {"tls.certificate": own.certificate, "tls.key": own.key, "tls.peer_ca": authority.certificate}
    with NameServer() as names:
        async with (
            NamedCluster(names, records, config=tls) as cluster,
            cluster.client(timeout=60.0, ca=str(authority.certificate)) as client,
            client.producer() as producer,
        ):
            await healed(client, elect=False)
            await client.admin.create_topic("orders", partitions=4)
            for partition in range(4):
                await producer.send("orders", b"before", partition=partition)
            for i, host in enumerate(("127.0.0.21", "127.0.0.11")):
                cluster.kill(i)
                cluster.place(i, host)
            await cluster.aio.restart(0, 1)
            await healed(client)
            for partition in range(4):
                await producer.send("orders", b"moved", partition=partition)
            assert sorted(await values(client, "orders")) == [b"before"] * 4 + [b"moved"] * 4
            assert [broker.id for broker in await client.admin.brokers() if broker.voter] == [1, 2, 3]
            assert not any("CERTIFICATE_VERIFY_FAILED" in cluster.logs(i) for i in range(4))
