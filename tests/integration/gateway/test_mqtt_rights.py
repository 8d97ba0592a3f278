"""Devices with credentials of their own, and rules for MQTT topics."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from millpond.testing import LocalCluster
from millpond_gateway.mqtt.packets import Disconnect, Properties, Publish, ReasonCode, Version, Will
from millpond_gateway.shared.pool import PROVEN_MAX
from tests.support.gateway import running
from tests.support.mqtt_client import MqttClient, is_quiet
from tests.support.waiting import block_until

REFUSED = ReasonCode.NOT_AUTHORIZED
KEPT = {"clean": False, "session_expiry_s": 60}


@pytest.fixture(scope="module")
def secured() -> Iterator[LocalCluster]:
    with LocalCluster(config={"security.required": True}) as found:
        yield found


@pytest.fixture(scope="module")
def admin(secured: LocalCluster):
    with secured.sync_client() as client:
        client.admin.add_rule("role:devices", "write", "mqtt:up/{name}/#")
        client.admin.add_rule("role:devices", "read", "mqtt:down/{name}")
        yield client.admin


@pytest.fixture(scope="module")
def address(secured: LocalCluster, admin, tmp_path_factory) -> Iterator[str]:
    """A gateway with a token."""
    for resource in ("topic:mqtt.*", "topic:jobs*", "group:*"):
        admin.add_rule("gateway", "administer", resource)
    file = tmp_path_factory.mktemp("mqtt") / "token"
    file.write_text(admin.create_token("gateway"))
    options = ("--mqtt", "127.0.0.1:0", "--token-file", str(file))
    with running(secured.bootstrap, *options) as gateway:
        yield gateway.ready["mqtt"]


@pytest.fixture(scope="module")
def tokenless(secured: LocalCluster, address: str) -> Iterator[str]:
    with running(secured.bootstrap, "--mqtt", "127.0.0.1:0") as gateway:
        yield gateway.ready["mqtt"]


@pytest.fixture
def service(secured: LocalCluster, address: str) -> Iterator[MqttClient]:
    """A client that may do everything."""
    with MqttClient(address, user=login(secured.admin_token)) as client:
        yield client


def login(token: str) -> tuple[str, bytes]:
    return "any", token.encode()


def device(admin, name: str, **options) -> tuple[str, bytes]:
    admin.add_members("role:devices", name)
    return login(admin.create_token(name, **options))


def answer_to(address: str, client_id: str = "", **options) -> ReasonCode:
    with MqttClient(address, client_id, **options) as client:
        return client.connack.reason


def test_a_device_reaches_only_the_topics_with_its_name(address, admin, service, name):
    service.subscribe("up/#")
    with MqttClient(address, user=device(admin, name)) as client:
        others = ("down/other", "down/+", "#", "$share/g/#", f"up/{name}", "$queue/jobs")
        assert client.subscribe(f"down/{name}", *others) == (2, *[REFUSED] * len(others))
        for topic in ("up/other/x", f"down/{name}", "$queue/jobs", "$admin/queue/create"):
            client.publish(topic, b"forbidden", 0, retain=True)
            assert [client.publish(topic, b"forbidden", qos) for qos in (1, 2)] == [REFUSED] * 2
        assert client.publish(f"up/{name}/x", b"allowed") == 0
        assert service.payloads(1) == [b"allowed"]
        service.publish(f"down/{name}", b"command")
        assert client.payloads(1) == [b"command"]


@pytest.mark.parametrize("qos", [1, 2])
def test_a_rejected_message_of_version_3_ends_the_connection_and_needs_attention(
    secured, address, admin, name, qos
):
    user = device(admin, name)
    for _ in range(2):  # a resent message with QoS 2 must not count as a duplicate of a stored one
        client = MqttClient(address, name, user=user, version=Version.V3_1_1, clean=False)
        assert client.publish(f"up/{name}", b"allowed", qos) == 0
        client.send(Publish("up/other", b"forbidden", qos, packet_id=77))
        assert client.read() is None
        client.cut()
    with running(secured.bootstrap) as console:
        console.token = secured.admin_token

        def found() -> list[dict]:
            return [each for each in console.ok("GET", "/v1/attention")["items"] if name in each["text"]]

        block_until(found)
        (finding,) = found()
    assert finding["kind"] == "device_rejected"
    assert "mqtt:up/other" in finding["cause"]


def test_the_operator_can_have_rejected_messages_dropped(secured, address, admin, name, monkeypatch):
    monkeypatch.setenv("MILLPOND_TOKEN", secured.admin_token)
    with (
        running(secured.bootstrap, "--mqtt", "127.0.0.1:0", "--mqtt-drop-rejected") as gateway,
        MqttClient(gateway.ready["mqtt"], user=device(admin, name), version=Version.V3_1_1) as client,
    ):
        assert [client.publish(topic, b"x") for topic in ("up/other", f"up/{name}")] == [0, 0]


def test_whoever_has_no_right_is_told_at_once(address, admin, name):
    for wrong in (None, ("nobody", b"x"), ("a:b", b"x"), login("mpt_x")):
        assert answer_to(address, user=wrong) is ReasonCode.BAD_USER_NAME_OR_PASSWORD
    assert answer_to(address, user=login(admin.create_token(name)), version=Version.V3_1_1) is REFUSED
    user = device(admin, name)
    assert answer_to(address, user=user, will=Will("up/other", b"gone")) is REFUSED
    assert answer_to(address, user=user, will=Will(f"up/{name}", b"gone")) == 0


def test_a_device_can_neither_end_nor_resume_the_session_of_another(address, admin, name):
    owner, other = device(admin, name), device(admin, f"{name}-other")
    with MqttClient(address, name, user=owner, **KEPT) as client:
        assert answer_to(address, name, user=other) is REFUSED
        assert is_quiet(client)
    assert answer_to(address, name, user=other, **KEPT) is REFUSED
    with MqttClient(address, name, user=owner, **KEPT) as client:
        assert client.connack.session_present


def test_a_credential_that_is_no_longer_valid_ends_its_connection_and_no_other(address, admin, name):
    admin.create_user(name, "the first password")
    revoked = device(admin, name)
    with (
        MqttClient(address, user=device(admin, name)) as staying,
        MqttClient(address, user=revoked) as by_token,
        MqttClient(address, user=(name, b"the first password")) as by_password,
        MqttClient(address, user=device(admin, name, expires_in=3)) as expiring,
    ):
        admin.revoke_token(revoked[1].decode())
        admin.set_password(name, "the second password")
        assert [each.expect(Disconnect).reason for each in (by_token, by_password)] == [REFUSED] * 2
        assert expiring.connack.reason.is_failure or expiring.expect(Disconnect).reason is REFUSED
        assert staying.publish(f"up/{name}", b"x") == 0
    assert answer_to(address, user=revoked) is ReasonCode.BAD_USER_NAME_OR_PASSWORD


def test_changed_rules_apply_to_connections_and_sessions(address, admin, service, name):
    user = device(admin, name)
    with MqttClient(address, name, user=user, **KEPT) as client:
        admin.add_rule(name, "read", f"mqtt:{name}")
        block_until(lambda: client.subscribe(name, f"down/{name}") == (2, 2))
        admin.remove_rule(name, "read", f"mqtt:{name}")
        assert client.expect(Disconnect).reason is REFUSED
    service.publish(name, b"forbidden")
    service.publish(f"down/{name}", b"allowed")
    with MqttClient(address, name, user=user, **KEPT) as client:
        assert client.payloads(1) == [b"allowed"]


def test_a_worker_may_settle_jobs_but_not_send_any(address, admin, name):
    admin.add_rule(name, "read", "mqtt:$queue/jobs")
    admin.add_rule(f"{name}-sender", "write", "mqtt:$queue/#")
    with MqttClient(address, user=login(admin.create_token(f"{name}-sender"))) as sender:
        assert sender.publish("$queue/jobs", b"job") == 0
    with MqttClient(address, "worker-1", user=login(admin.create_token(name))) as worker:
        assert worker.publish("$queue/jobs", b"forbidden") is REFUSED
        worker.subscribe("$queue/jobs", qos=1)
        (job,) = worker.messages(1)
        done = Properties(user_properties=(("message-id", job.properties.user_property("message-id")),))
        assert worker.publish("$queue/jobs/$ack", b"", properties=done) == 0


def test_settings_of_a_queue_reach_only_the_topics_that_their_sender_may_use(address, admin, name):
    user, queue = device(admin, name), f"jobs/{name}"
    admin.add_rule(name, "write", "mqtt:$admin/#")
    admin.add_rule(name, "write", f"mqtt:$queue/{queue}/failed")

    def settings(**more) -> bytes:
        return json.dumps({"name": queue, "partitions": 1} | more).encode()

    forbidden = [
        settings(binds=[f"down/{name}", "down/+"]),
        settings(dlq_config={"topic": "$queue/jobs/pay"}),
    ]
    with MqttClient(address, user=user) as client:
        for topic in ("$admin/queue/create", f"$admin/queue/{queue}/config"):
            assert [client.publish(topic, each) for each in forbidden] == [REFUSED] * 2
            assert client.publish(topic, b"[" * 100_000) is ReasonCode.PAYLOAD_FORMAT_INVALID
            for letters in (f"$queue/dlq/{queue}", f"$queue/{queue}/failed"):
                assert client.publish(topic, settings(binds=[f"down/{name}"], dead_letter_topic=letters)) == 0
    assert answer_to(address, user=user, will=Will("$admin/queue/create", forbidden[0])) is REFUSED


@pytest.mark.parametrize(
    "more", [{"webhook": "http://127.0.0.1:1/dead"}, {"retries": [1 / 3], "lease": 10 / 3}]
)
def test_declaring_a_queue_as_it_is_needs_no_right_to_change_it(secured, tokenless, admin, name, more):
    settings = {"name": name, "partitions": 1} | more
    with MqttClient(tokenless, user=login(secured.admin_token)) as owner:
        assert owner.publish("$admin/queue/create", json.dumps(settings).encode()) == 0
        assert owner.subscribe(f"$share/{name}/$queue/{name}", qos=1) == (1,)
    for resource in ("topic:mqtt.*", f"topic:{name}*", f"group:{name}"):
        admin.add_rule(name, "read", resource)
    with MqttClient(tokenless, user=login(admin.create_token(name))) as worker:
        assert worker.publish("$admin/queue/create", json.dumps(settings).encode()) == 0
        assert worker.publish("$admin/queue/create", json.dumps(settings | {"rate": 1}).encode()) is REFUSED


def test_repeating_a_total_timeout_needs_no_right_if_the_groups_have_no_time_limit(
    secured, tokenless, admin, name
):
    """Earlier gateways have left them so."""
    settings = {"name": name, "partitions": 1, "total_timeout": 3600}
    with MqttClient(tokenless, user=login(secured.admin_token)) as owner:
        assert owner.publish("$admin/queue/create", json.dumps(settings).encode()) == 0
        assert owner.subscribe(f"$share/{name}/$queue/{name}", qos=1) == (1,)
    admin.alter_queue(name, name, give_up_after=None)
    for resource in ("topic:mqtt.*", f"topic:{name}*", f"group:{name}"):
        admin.add_rule(name, "read", resource)
    with MqttClient(tokenless, user=login(admin.create_token(name))) as worker:
        assert worker.publish("$admin/queue/create", json.dumps(settings).encode()) == 0
        longer = settings | {"total_timeout": 7200}
        assert worker.publish("$admin/queue/create", json.dumps(longer).encode()) is REFUSED


def test_there_can_be_more_devices_than_connections_to_the_cluster(address, admin, service, name):
    names = [f"{name}-{number}" for number in range(PROVEN_MAX + 20)]
    admin.add_members("role:devices", *names)
    service.subscribe("up/#", qos=1)
    with ExitStack() as stack:
        for each in names:
            client = stack.enter_context(MqttClient(address, each, user=login(admin.create_token(each))))
            assert client.publish(f"up/{each}", each.encode()) == 0
        assert sorted(service.payloads(len(names))) == sorted(map(str.encode, names))


@pytest.mark.parametrize("gateway", ["address", "tokenless"])
def test_a_device_that_may_only_publish_or_only_read_gets_in(request, admin, name, gateway):
    at = request.getfixturevalue(gateway)
    admin.add_rule(f"{name}-writer", "write", "topic:mqtt.messages")
    admin.add_rule(f"{name}-reader", "read", "topic:mqtt.messages")
    writes, reads = (login(admin.create_token(f"{name}-{each}")) for each in ("writer", "reader"))
    with MqttClient(at, user=reads) as reader:
        writer = MqttClient(at, name, user=writes, will=Will(name, b"will"), **KEPT)
        assert (reader.subscribe(name), writer.subscribe(name)) == ((2,), (REFUSED,))
        assert reader.publish(name, b"forbidden") is REFUSED
        assert [writer.publish(name, b"%d" % qos, qos) for qos in range(3)] == [0] * 3
        writer.cut()
        assert reader.payloads(4) == [b"0", b"1", b"2", b"will"]


def test_a_gateway_without_a_token_gives_a_reader_retained_and_live_messages(secured, tokenless, admin, name):
    admin.add_rule(name, "read", "topic:mqtt.*")
    with MqttClient(tokenless, user=login(secured.admin_token)) as writer:
        writer.publish(name, b"retained", retain=True)
        with MqttClient(tokenless, user=login(admin.create_token(name))) as reader:
            reader.subscribe(name)
            writer.publish(name, b"live", 0)
            assert reader.payloads(2) == [b"retained", b"live"]


def test_retaining_at_a_gateway_without_a_token_needs_its_own_right(tokenless, admin, service, name):
    admin.add_rule(name, "write", "topic:mqtt.messages")
    admin.add_rule(f"{name}-all", "write", "topic:mqtt.*")
    lacking, allowed = (login(admin.create_token(each)) for each in (name, f"{name}-all"))
    service.subscribe(name)
    assert answer_to(tokenless, user=lacking, will=Will(name, b"will", retain=True)) is REFUSED
    for user, payload, reason in ((lacking, b"forbidden", REFUSED), (allowed, b"allowed", 0)):
        with MqttClient(tokenless, user=user) as client:
            assert client.publish(name, payload, retain=True) == reason
    assert service.payloads(1) == [b"allowed"]


def test_a_gateway_without_a_token_says_why_it_cannot_apply_rules_for_mqtt(tokenless, admin, name):
    with MqttClient(tokenless, user=device(admin, name)) as client:
        assert client.connack.reason is REFUSED
        assert "a gateway with a token" in client.connack.properties.reason_string


def test_a_publisher_at_a_gateway_without_a_token_ends_with_its_token(tokenless, admin, name):
    admin.add_rule(name, "write", "topic:mqtt.messages")
    token = admin.create_token(name)
    with MqttClient(tokenless, user=login(token)) as client:
        admin.revoke_token(token)
        assert client.expect(Disconnect).reason.is_failure


def test_a_tenant_has_its_own_topics_at_a_gateway_of_the_cluster(address, admin, service, name):
    admin.add_members("tenant:acme", name)
    admin.add_rule(name, "administer", "topic:acme.*")
    with MqttClient(address, user=login(admin.create_token(name))) as client:
        client.subscribe(name)
        service.publish(name, b"outside")
        client.publish(name, b"inside")
        assert client.payloads(1) == [b"inside"]
