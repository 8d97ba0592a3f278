"""Two gateways are one Kafka cluster."""

from __future__ import annotations

import pytest
from confluent_kafka.admin import AdminClient

import millpond.sync
from millpond.testing import LocalCluster
from tests.integration.kafka.conftest import wait_for_gateways
from tests.support.gateway import running
from tests.support.waiting import block_until


def test_gateways_share_the_partitions_until_one_goes(
    kafka_cluster: LocalCluster, gateways: tuple[str, str], name: str
):
    with millpond.sync.connect(kafka_cluster.bootstrap) as client:
        client.admin.create_topic(name, partitions=32)

    def leaders() -> set[int]:
        admin = AdminClient({"bootstrap.servers": gateways[0]})
        topic = admin.list_topics(name).topics[name]
        return {partition.leader for partition in topic.partitions.values()}

    assert len(leaders()) == 2
    with running(kafka_cluster.bootstrap, "--kafka", "127.0.0.1:0") as third:
        address = third.ready["kafka"]
        wait_for_gateways(gateways[0], {*gateways, address})
        assert len(leaders()) == 3
    wait_for_gateways(gateways[0], set(gateways), gone=frozenset({address}))
    assert len(leaders()) == 2


def test_where_callers_are_asked_gateways_need_rights_on_their_own_topics_only(
    monkeypatch: pytest.MonkeyPatch,
):
    with LocalCluster(config={"security.required": True}) as cluster:
        with cluster.sync_client() as client:
            client.admin.add_rule("gateway", "administer", "topic:kafka.*")
            token = client.admin.create_token("gateway")
        monkeypatch.setenv("MILLPOND_TOKEN", token)
        with (
            running(cluster.bootstrap, "--kafka", "127.0.0.1:0") as one,
            running(cluster.bootstrap, "--kafka", "127.0.0.1:0") as other,
        ):
            for each in (one, other):
                login = {
                    "sasl.mechanisms": "PLAIN",
                    "sasl.username": "any",
                    "sasl.password": cluster.admin_token,
                }
                admin = AdminClient(
                    {"bootstrap.servers": each.ready["kafka"], "security.protocol": "SASL_PLAINTEXT", **login}
                )
                block_until(lambda admin=admin: len(admin.list_topics(timeout=30).brokers) == 2)
