"""Clients of Kafka sign in with the cluster's own users and tokens, and have their rights."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import KafkaException, Producer, TopicCollection
from confluent_kafka.admin import AdminClient, NewTopic

from millpond.testing import LocalCluster
from tests.integration.kafka.raw import RawClient, is_closed, sign_in
from tests.support.awake import awake
from tests.support.gateway import running
from tests.support.waiting import block_until

PASSWORD = "twelve m² of µ"
"""SASLprep would change it."""


@pytest.fixture(scope="module")
def secured() -> Iterator[LocalCluster]:
    with LocalCluster(config={"security.required": True}) as cluster:
        with cluster.sync_client() as client:
            client.admin.create_user("anna", PASSWORD)
            client.admin.add_rule("anna", "administer", "topic:anna-*")
        yield cluster


@pytest.fixture(scope="module")
def certificate(tmp_path_factory: pytest.TempPathFactory) -> tuple[str, str]:
    """Of the gateway, with its key."""
    files = tuple(str(tmp_path_factory.mktemp("tls") / each) for each in ("gateway.crt", "gateway.key"))
    words = "openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -subj /CN=localhost"
    more = ("-addext", "subjectAltName=IP:127.0.0.1", "-out", files[0], "-keyout", files[1])
    subprocess.run([*words.split(), *more], check=True, capture_output=True)
    return files


@pytest.fixture(scope="module")
def address(secured: LocalCluster) -> Iterator[str]:
    with running(secured.bootstrap, "--kafka", "127.0.0.1:0") as gateway:
        yield gateway.ready["kafka"]


def client(address: str, mechanism: str, name: str, password: str, **more: str) -> AdminClient:
    config = {
        "bootstrap.servers": address,
        "security.protocol": "SASL_PLAINTEXT",
        "sasl.mechanisms": mechanism,
        "sasl.username": name,
        "sasl.password": password,
    }
    return AdminClient(config | {key.replace("_", "."): value for key, value in more.items()})


def make(admin: AdminClient, topic: str) -> None:
    """Create a topic. Rules take effect within a second."""
    until = awake() + 30
    while True:
        try:
            admin.create_topics([NewTopic(topic, 1, 1)])[topic].result(30)
        except KafkaException as error:
            if error.args[0].name() != "TOPIC_AUTHORIZATION_FAILED" or awake() > until:
                raise
        else:
            return


def why_refused(config: Any) -> str:
    """What a client is told that cannot sign in."""
    told: list[Any] = []
    admin = AdminClient(config | {"error_cb": told.append})
    until = awake() + 30
    while not any(error.name() == "_AUTHENTICATION" for error in told):
        assert awake() < until, told
        admin.poll(0.1)
    return next(error.str() for error in told if error.name() == "_AUTHENTICATION")


@pytest.mark.parametrize("mechanism", ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"])
def test_a_user_has_its_rights_and_no_others(address: str, mechanism: str):
    admin = client(address, mechanism, "anna", PASSWORD)
    make(admin, f"anna-{mechanism}")
    with pytest.raises(KafkaException) as refused:
        admin.create_topics([NewTopic("others", 1, 1)])["others"].result(30)
    assert refused.value.args[0].name() == "TOPIC_AUTHORIZATION_FAILED"


@pytest.mark.parametrize("has_token", [False, True])
def test_only_a_gateway_with_a_token_warns_that_it_may_not_look_for_others(
    secured: LocalCluster, has_token: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    if has_token:
        with secured.sync_client() as known:
            monkeypatch.setenv("MILLPOND_TOKEN", known.admin.create_token("without-rights"))
    path = tmp_path / "log"
    with path.open("wb") as log, running(secured.bootstrap, "--kafka", "127.0.0.1:0", log=log) as gateway:
        make(client(gateway.ready["kafka"], "PLAIN", "anna", PASSWORD), f"anna-{has_token}")
        until = awake() + 30
        while has_token and "each other" not in path.read_text() and awake() < until:
            time.sleep(0.05)
    assert ("each other" in path.read_text()) == has_token


def test_a_token_is_a_password_or_shown_by_itself(secured: LocalCluster, address: str):
    token = secured.admin_token
    assert token is not None
    make(client(address, "PLAIN", "any", token), "by-password")
    bearer = {
        "bootstrap.servers": address,
        "security.protocol": "SASL_PLAINTEXT",
        "sasl.mechanisms": "OAUTHBEARER",
        "oauth_cb": lambda _: (token, time.time() + 3600),
    }
    admin = AdminClient(bearer)
    admin.poll(0)  # calls `oauth_cb`
    make(admin, "by-itself")


def test_a_token_that_was_revoked_lets_nobody_in(secured: LocalCluster, address: str):
    """Also while a client is connected that has shown it before."""
    with secured.sync_client() as known:
        token = known.admin.create_token("anna")
        first = client(address, "PLAIN", "any", token)
        make(first, "anna-revoked")
        known.admin.revoke_token(token)
    message = f"\0any\0{token}".encode()
    until = awake() + 30
    while True:
        with RawClient(address) as second:
            second.ask(17, 1, "SaslHandshake", mechanism="PLAIN")
            if second.ask(36, 2, "SaslAuthenticate", auth_bytes=message).error_code == 58:
                return
        assert awake() < until


@pytest.mark.parametrize("end", ["expires", "is revoked"])
def test_a_connection_lasts_as_long_as_its_latest_token(secured: LocalCluster, address: str, end: str):
    with secured.sync_client() as known, RawClient(address) as staying, RawClient(address) as leaving:
        lasting = known.admin.create_token("admin")
        life_s = 8 if end == "expires" else 3600
        token = known.admin.create_token("admin", expires_in=life_s)
        for raw in (staying, leaving):
            assert timedelta(0) < sign_in(raw, token) <= timedelta(seconds=life_s)
        assert sign_in(staying, lasting) == timedelta(0)
        if end == "is revoked":
            known.admin.revoke_token(token)
        block_until(lambda: is_closed(leaving))
        assert not is_closed(staying)


@pytest.mark.parametrize("mechanism", ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"])
def test_a_wrong_password_is_refused(address: str, mechanism: str):
    config = {
        "bootstrap.servers": address,
        "security.protocol": "SASL_PLAINTEXT",
        "sasl.mechanisms": mechanism,
        "sasl.username": "anna",
        "sasl.password": "wrong",
    }
    reason = why_refused(config)
    assert "the name or the password is wrong" in reason
    assert ("set it again" in reason) is (mechanism == "SCRAM-SHA-512")


def test_who_says_nothing_may_do_nothing(address: str):
    """The gateway has no rights of its own here."""
    with pytest.raises(KafkaException):
        AdminClient({"bootstrap.servers": address}).list_topics(timeout=5)
    with RawClient(address) as client:
        client._socket.sendall((1 << 20).to_bytes(4))  # the size of a request that is fine later
        assert client._socket.recv(1) == b""


def test_an_encrypted_connection(secured: LocalCluster, certificate: tuple[str, str]):
    files = ("--kafka-certificate", certificate[0], "--kafka-key", certificate[1])
    with running(secured.bootstrap, "--kafka", "127.0.0.1:0", *files) as gateway:
        trust = {"security_protocol": "SASL_SSL", "ssl_ca_location": certificate[0]}
        address = gateway.ready["kafka"]
        make(client(address, "SCRAM-SHA-256", "anna", PASSWORD, **trust), "anna-tls")


@pytest.mark.parametrize("password", [PASSWORD, "wrong"])
def test_clients_of_five_years_ago_sign_in_without_headers(address: str, password: str):
    """As kafka-python 2.0 does. Its connection ends if it is not let in."""
    with RawClient(address) as client:
        assert client.ask(17, 0, "SaslHandshake", mechanism="PLAIN").error_code == 0
        message = f"\0anna\0{password}".encode()
        client._socket.sendall(len(message).to_bytes(4) + message)
        if password == PASSWORD:
            assert client._read(4) == bytes(4)
            assert client.ask(3, 1, "Metadata", topics=None).brokers
        else:
            assert client._socket.recv(1) == b""


def test_a_client_cannot_begin_to_sign_in_again_and_again(address: str):
    with RawClient(address) as client:
        codes = [client.ask(17, 1, "SaslHandshake", mechanism="SCRAM-SHA-256").error_code for _ in range(2)]
        assert codes == [0, 34]
        assert client._socket.recv(1) == b""


def test_nothing_is_served_until_a_client_has_signed_in(address: str):
    with RawClient(address) as client:
        refused = client.ask(17, 1, "SaslHandshake", mechanism="GSSAPI")
        assert (refused.error_code, "SCRAM-SHA-256" in refused.mechanisms) == (33, True)
        early = client.ask(36, 2, "SaslAuthenticate", auth_bytes=b"\0anna\0x")
        assert early.error_code == 34
        client.ask(17, 1, "SaslHandshake", mechanism="PLAIN")
        client.send(3, 1, "MetadataRequest", topics=None)
        assert client._socket.recv(1) == b""


def test_tenants_have_their_own_transactional_ids_whatever_these_begin_with(
    secured: LocalCluster, address: str
):
    with secured.sync_client() as known:
        for tenant in ("one", "other"):
            known.admin.add_members(f"tenant:{tenant}", f"of-{tenant}")
            known.admin.add_rule(f"tenant:{tenant}", "administer", "topic:*")
            config = {
                "bootstrap.servers": address,
                "security.protocol": "SASL_PLAINTEXT",
                "sasl.mechanisms": "PLAIN",
                "sasl.username": "any",
                "sasl.password": known.admin.create_token(f"of-{tenant}"),
                "transactional.id": "__job",
            }
            Producer(config).init_transactions(30)
        listed = {each.transactional_id for each in known.admin.list_transactions()}
    assert listed == {"one.__job", "other.__job"}


def test_each_tenant_has_its_own_heartbeats_of_debezium(secured: LocalCluster, address: str):
    heartbeats = "__debezium-heartbeat.shop"
    with secured.sync_client() as known:
        known.admin.create_topic(heartbeats, partitions=2)
        known.admin.add_members("tenant:third", "of-third")
        known.admin.add_rule("tenant:third", "administer", "topic:*")
        admin = client(address, "PLAIN", "any", known.admin.create_token("of-third"))
        make(admin, heartbeats)
        seen = admin.list_topics(timeout=30).topics
        listed = {each.name for each in known.admin.list_topics() if each.name.endswith(heartbeats)}
    assert {name: len(topic.partitions) for name, topic in seen.items()} == {heartbeats: 1}
    assert listed == {heartbeats, f"third.{heartbeats}"}


def test_a_client_is_told_the_operations_that_its_rights_allow(secured: LocalCluster, address: str):
    with secured.sync_client() as own:
        own.admin.create_user("ben", PASSWORD)
        for right in ("view", "write", "administer"):
            own.admin.create_topic(f"ben-{right}")
            own.admin.add_rule("ben", right, f"topic:ben-{right[0]}*")
    admin = client(address, "PLAIN", "ben", PASSWORD)
    names = TopicCollection(["ben-view", "ben-write", "ben-administer"])
    told = {
        name: {each.name for each in described.result(30).authorized_operations} & {"READ", "WRITE", "DELETE"}
        for name, described in admin.describe_topics(names, include_authorized_operations=True).items()
    }
    assert told == {
        "ben-view": {"READ"},
        "ben-write": {"WRITE"},
        "ben-administer": {"READ", "WRITE", "DELETE"},
    }
    assert not admin.describe_cluster(include_authorized_operations=True).result(30).authorized_operations
