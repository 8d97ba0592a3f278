"""MQTT through two gateways of one cluster: what works here does not depend on which one it is."""

from __future__ import annotations

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest

import millpond.sync
from millpond.testing import LocalCluster
from millpond_gateway.mqtt.packets import (
    Connect,
    Disconnect,
    Pingreq,
    Pingresp,
    Properties,
    Puback,
    Pubcomp,
    Publish,
    Pubrec,
    Pubrel,
    ReasonCode,
    Suback,
    Subscribe,
    Subscription,
    Version,
    Will,
)
from millpond_gateway.mqtt.packets.codec import encode
from tests.support.awake import awake
from tests.support.gateway import running
from tests.support.mqtt_client import MqttClient, is_quiet
from tests.support.waiting import block_until

WAIT_SECONDS = 30.0

V3, V5 = Version.V3_1_1, Version.V5_0


@pytest.fixture(scope="module")
def gateways(cluster: LocalCluster) -> Iterator[tuple[str, str]]:
    """The addresses of two gateways."""
    refused = ("--mqtt", "127.0.0.1:0", "--mqtt-refuse", "test/nosubscribe")
    with running(cluster.bootstrap, *refused) as one, running(cluster.bootstrap, *refused) as other:
        yield one.ready["mqtt"], other.ready["mqtt"]


@pytest.mark.everyday
def test_messages_of_each_qos_reach_clients_of_both_versions_at_both_gateways(
    gateways: tuple[str, str], name: str
):
    with (
        MqttClient(gateways[0], version=V3) as near,
        MqttClient(gateways[1], version=V5) as far,
        MqttClient(gateways[0]) as publisher,
    ):
        assert near.subscribe(f"{name}/+") == (2,)
        assert far.subscribe(f"{name}/#", "$share/x/+/y/z", qos=1) == (1, 1)
        properties = Properties(content_type="text/plain", user_properties=(("a", "1"), ("a", "2")))
        for qos in range(3):
            assert publisher.publish(f"{name}/a", b"%d" % qos, qos, properties=properties) == 0
        assert sorted((each.payload, each.qos) for each in near.messages(3)) == [
            (b"0", 0),
            (b"1", 1),
            (b"2", 2),
        ]
        received = far.messages(3)
        assert sorted((each.payload, each.qos) for each in received) == [(b"0", 0), (b"1", 1), (b"2", 1)]
        assert {each.properties for each in received} == {properties}


def test_retained_messages_come_with_a_subscription_until_they_are_removed(
    gateways: tuple[str, str], name: str
):
    with MqttClient(gateways[0]) as publisher:
        for qos in range(3):
            publisher.publish(f"{name}/{qos}", b"old", qos, retain=True)
            publisher.publish(f"{name}/{qos}", b"new", qos, retain=True)
        publisher.publish(f"{name}/0", b"", 1, retain=True)
    deadline, found = awake() + WAIT_SECONDS, None
    while found != [(f"{name}/1", b"new", True), (f"{name}/2", b"new", True)]:
        assert awake() < deadline, found
        with MqttClient(gateways[1]) as reader:  # it learns of changes a moment later
            reader.subscribe(f"{name}/+")
            found = sorted((each.topic, each.payload, each.retain) for each in reader.messages(2))


def test_a_client_that_was_away_gets_what_came_at_another_gateway(gateways: tuple[str, str], name: str):
    with MqttClient(gateways[0], name, clean=False, session_expiry_s=60) as client:
        assert not client.connack.session_present
        client.subscribe(name, qos=1)
    with MqttClient(gateways[0]) as publisher:
        for number in range(20):
            publisher.publish(name, b"%d" % number)
    with MqttClient(gateways[1], name, clean=False, session_expiry_s=60) as client:
        assert client.connack.session_present
        assert client.payloads(20) == [b"%d" % number for number in range(20)]
    with MqttClient(gateways[0], name, clean=False, session_expiry_s=0) as client:
        assert client.connack.session_present
        client.send(Pingreq())
        assert client.read() == Pingresp()  # and nothing before it
    with MqttClient(gateways[1], name, clean=False) as client:
        assert not client.connack.session_present


def test_only_a_session_of_version_3_outlasts_months_without_a_gateway(moved_clocks):
    kinds = {"old": {"version": V3}, "new": {"session_expiry_s": 45 * 86_400}}
    with LocalCluster(brokers=1) as own:
        for expected in ([False, False], [True, False]):
            present = []
            with running(own.bootstrap, "--mqtt", "127.0.0.1:0") as gateway:
                for name, options in kinds.items():
                    with MqttClient(gateway.ready["mqtt"], name, clean=False, **options) as client:
                        present.append(client.connack.session_present)
                with own.sync_client() as reader, reader.table("mqtt.sessions") as sessions:
                    block_until(
                        lambda: all(b'"away"' in sessions.get(key, b"") for key in (b"c/old", b"c/new"))
                    )
            assert present == expected
            moved_clocks.sleep(timedelta(days=100))


def test_what_was_not_acknowledged_comes_again_with_its_packet_id(gateways: tuple[str, str], name: str):
    client = MqttClient(gateways[0], name, clean=False, version=V3)
    client.subscribe(name)
    with MqttClient(gateways[0]) as publisher:
        for qos in (1, 2):
            publisher.publish(name, b"%d" % qos, qos)
    seen = {
        packet.packet_id: packet.payload for _ in range(2) if isinstance(packet := client.read(), Publish)
    }
    client.cut()
    with MqttClient(gateways[1], name, clean=False, version=V3) as client:
        again = client.messages(2)
        assert {each.packet_id: each.payload for each in again} == seen
        assert all(each.is_duplicate for each in again)


def test_what_a_slow_client_cannot_take_waits_in_the_log(
    cluster: LocalCluster, gateways: tuple[str, str], name: str
):
    """More than a gateway keeps for one client. Any program can have written it."""
    count, topics = 1500, 7
    with MqttClient(gateways[0]) as client:
        client.subscribe(f"{name}/+", qos=1)
        with millpond.sync.connect(cluster.bootstrap) as other, other.producer() as producer:
            values = [b"%d" % number for number in range(count)]
            keys = [f"{name}/{number % topics}".encode() for number in range(count)]
            producer.send_many("mqtt.messages", values, keys=keys)
        found = client.messages(count)
    for topic in range(topics):
        numbers = [int(each.payload) for each in found if each.topic == f"{name}/{topic}"]
        assert numbers == list(range(topic, count, topics))


def test_a_later_connection_takes_over_from_an_earlier_one(gateways: tuple[str, str], name: str):
    first = MqttClient(gateways[0], name)
    second = MqttClient(gateways[0], name)
    assert first.expect(Disconnect).reason is ReasonCode.SESSION_TAKEN_OVER
    third = MqttClient(gateways[1], name)
    assert second.expect(Disconnect).reason is ReasonCode.SESSION_TAKEN_OVER
    third.send(Pingreq())
    assert third.read() == Pingresp()
    for each in (first, second, third):
        each.cut()


def test_the_later_connection_wins_however_soon_it_follows(gateways: tuple[str, str], name: str):
    for number in range(50):
        with MqttClient(gateways[0], f"{name}{number}") as first, MqttClient(gateways[1], f"{name}{number}"):
            assert first.expect(Disconnect).reason is ReasonCode.SESSION_TAKEN_OVER


@pytest.mark.proofs
def test_another_gateway_goes_on_where_a_lost_one_was(
    cluster: LocalCluster, gateways: tuple[str, str], name: str
):
    """Nothing is lost, and nothing comes twice that the client has said to have with QoS 2."""
    with running(cluster.bootstrap, "--mqtt", "127.0.0.1:0") as lost, MqttClient(gateways[0]) as publisher:
        client = MqttClient(lost.ready["mqtt"], name, clean=False, session_expiry_s=60)
        client.subscribe(name)
        for payload in (b"a", b"b"):
            publisher.publish(name, payload, 2)
        first, second = client.expect(Publish), client.expect(Publish)
        client.send(Pubrec(first.packet_id))
        assert client.expect(Pubrel) == Pubrel(first.packet_id)
        client.send(Publish(name, b"c", 2, packet_id=7))
        assert client.expect(Pubrec) == Pubrec(7)
        lost.process.kill()
        lost.process.wait()
        client.cut()
        publisher.publish(name, b"d", 1)
    with MqttClient(gateways[1], name, clean=False, session_expiry_s=60) as client:
        assert client.connack.session_present
        client.send(Publish(name, b"c", 2, packet_id=7, is_duplicate=True))  # its PUBREC may have been lost
        assert client.expect(Pubrel) == Pubrel(first.packet_id)
        client.send(Pubcomp(first.packet_id))
        assert client.expect(Pubrec) == Pubrec(7)
        found = client.messages(3)
        again = {each.payload: (each.packet_id, each.is_duplicate) for each in found}
        assert again.keys() == {b"b", b"c", b"d"}
        assert again[b"b"] == (second.packet_id, True)


def test_a_will_is_published_if_its_client_goes_without_a_word(gateways: tuple[str, str], name: str):
    will = Will(name, b"gone", 1, properties=Properties(will_delay_s=1))
    with MqttClient(gateways[1]) as reader:
        reader.subscribe(name)
        with MqttClient(gateways[0], will=will):
            pass  # it says goodbye
        client = MqttClient(gateways[0], name, will=will, session_expiry_s=60)
        client.cut()
        with MqttClient(gateways[0], name, clean=False, session_expiry_s=60, will=will) as client:
            reader.send(Pingreq())  # it came back in time
            assert reader.read() == Pingresp()
            client.cut()
        assert reader.payloads(1) == [b"gone"]


def test_clients_that_share_a_subscription_get_each_message_once(gateways: tuple[str, str], name: str):
    shared = f"$share/{name}/{name}/#"
    with (
        MqttClient(gateways[0]) as one,
        MqttClient(gateways[1]) as other,
        MqttClient(gateways[0]) as publisher,
    ):
        one.subscribe(shared, qos=1)
        other.subscribe(shared, qos=1)
        for number in range(40):
            publisher.publish(f"{name}/{number}", b"%d" % number)
        got = list[bytes]()
        deadline = awake() + 20
        while len(got) < 40 and awake() < deadline:
            for each in (one, other):
                try:
                    packet = each.read(timeout=0.05)
                except TimeoutError:
                    continue
                assert isinstance(packet, Publish)
                got.append(packet.payload)
                each.send(Puback(packet.packet_id))
        assert sorted(got, key=int) == [b"%d" % number for number in range(40)]


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (bytes.fromhex("36050001610001"), ReasonCode.MALFORMED_PACKET),
        (encode(Connect(client_id="x"), V5), ReasonCode.PROTOCOL_ERROR),  # [MQTT-3.1.0-2]
        (encode(Publish("a/#", b""), V5), ReasonCode.TOPIC_NAME_INVALID),
        (bytes.fromhex("30ffffff7f"), ReasonCode.PACKET_TOO_LARGE),
    ],
)
def test_bad_input_ends_the_connection_with_its_reason(
    gateways: tuple[str, str], data: bytes, reason: ReasonCode
):
    client = MqttClient(gateways[0])
    client.send_bytes(data)
    assert client.expect(Disconnect).reason is reason
    assert client.read() is None
    client.cut()


def test_refusals_are_told(gateways: tuple[str, str], name: str):
    with MqttClient(gateways[0]) as client:
        assert client.subscribe("test/nosubscribe", "a#", name) == (0x80, 0x8F, 2)
    with MqttClient(gateways[0], version=V3) as client:
        assert client.subscribe("a#", name) == (0x80, 2)
    refused = MqttClient(gateways[0], version=V3, clean=False)
    assert refused.connack.reason is ReasonCode.CLIENT_IDENTIFIER_NOT_VALID
    assert refused.read() is None
    refused.cut()
    with MqttClient(gateways[0], keep_alive_s=600) as client:
        terms = client.connack.properties
        assert terms.server_keep_alive_s == 60
        assert (terms.assigned_client_id or "").startswith("mqtt-")


@pytest.mark.parametrize("prefix", ["$queue/", "$share/group/"])
def test_a_packet_id_of_qos_2_is_released_before_it_is_used_again(address: str, name: str, prefix: str):
    """Otherwise the client takes the next message with that id for the one that it has, and drops it."""
    kept = {"version": V3, "clean": False}
    worker = MqttClient(address, name, **kept)
    worker.subscribe(prefix + name)
    worker.publish(prefix.removeprefix("$share/group/") + name, b"job", qos=2)
    first = worker.expect(Publish)
    worker.cut()
    with MqttClient(address, name, **kept) as worker:
        assert worker.read() == Pubrel(first.packet_id)


def test_retained_and_other_messages_stay_in_order_in_a_queue_that_binds_them(address: str, name: str):
    with MqttClient(address) as client:
        wanted = json.dumps({"name": name, "partitions": 1, "binds": [name]})
        client.publish("$admin/queue/create", wanted.encode())
        sent = [Publish(name, b"%d" % number, 1, number == 1, packet_id=number) for number in (1, 2)]
        client.send_bytes(b"".join(encode(each, V5) for each in sent))
        assert [client.expect(Puback).packet_id for _ in sent] == [1, 2]
    with MqttClient(address, version=V3) as worker:
        worker.subscribe(f"$queue/{name}", qos=1)
        assert worker.payloads(2) == [b"1", b"2"]


def test_a_message_that_is_too_large_as_a_record_is_refused_by_itself(address: str, name: str):
    """Names of user properties that could be taken for ours get longer."""
    properties = Properties(user_properties=(("mqtt-", ""),) * 1000)
    with MqttClient(address) as client:
        payload = bytes((client.connack.properties.packet_bytes_max or 0) - 10_100)
        assert client.publish(name, payload, properties=properties) is ReasonCode.QUOTA_EXCEEDED
        assert client.publish(name, b"small") is ReasonCode.SUCCESS


def test_a_refused_filter_cannot_be_shared_either(address: str):
    with MqttClient(address) as client:
        assert client.subscribe("$share/group/test/nosubscribe")[0].is_failure


class Rival(MqttClient):
    """One of several with the same id. If the next takes over before it is answered, it is only closed."""

    def expect(self, kind):
        packet = self.read()
        assert packet is None or isinstance(packet, kind)
        return packet


def test_a_session_is_whole_after_a_storm_of_connections(gateways: tuple[str, str], name: str):
    kept = {"clean": False, "session_expiry_s": 60}
    with MqttClient(gateways[0], name, **kept) as client:
        client.subscribe(name, qos=1)
    with MqttClient(gateways[0]) as publisher:
        publisher.publish(name, b"waits")
    with ThreadPoolExecutor(8) as threads:
        answers = []
        for each in threads.map(lambda _: Rival(gateways[0], name, **kept), range(40)):
            answers.append(each.connack)
            each.cut()
    assert {answer.session_present for answer in answers if answer is not None} == {True}
    with MqttClient(gateways[1], name, **kept) as client:
        assert client.connack.session_present
        assert client.payloads(1) == [b"waits"]


# --- what others have reported of their brokers, replayed --------------------------------------------------


@pytest.fixture
def address(gateways: tuple[str, str]) -> str:
    return gateways[0]


@pytest.mark.parametrize(("delay_s", "expiry_s", "clean"), [(0, 60, False), (30, 0, False), (30, 60, True)])
def test_a_take_over_publishes_the_will_that_is_due(
    address: str, name: str, delay_s: int, expiry_s: int, clean: bool
):
    will = Will(f"{name}/will", b"gone", properties=Properties(will_delay_s=delay_s))
    with MqttClient(address) as reader:
        reader.subscribe(f"{name}/will")
        first = MqttClient(address, name, will=will, session_expiry_s=expiry_s)
        first.subscribe(name)
        with MqttClient(address, name, clean=clean) as second:
            assert second.connack.session_present == (expiry_s > 0 and not clean)
            assert first.expect(Disconnect).reason is ReasonCode.SESSION_TAKEN_OVER
            assert reader.payloads(1) == [b"gone"]
        first.cut()


def test_messages_still_come_after_many_connections_that_broke_in_the_middle(address: str, name: str):
    """Elsewhere, each left a message under way, until there was no room for more."""
    kept = {"clean": False, "session_expiry_s": 60, "receive_max": 3}
    for round_ in range(8):
        client = MqttClient(address, name, **kept)
        if not round_:
            client.subscribe(name)
        with MqttClient(address) as publisher:
            publisher.publish(name, b"%d" % round_, 2)
        assert client.read() is not None
        client.cut()
    with MqttClient(address, name, **kept) as client:
        assert client.payloads(8) == [b"%d" % round_ for round_ in range(8)]


def test_a_slow_reader_gets_all_retained_messages(address: str, name: str):
    """Elsewhere, with QoS 0, those were dropped for which there was no room."""
    count, payload = 300, bytes(10_000)
    with MqttClient(address) as publisher:
        for number in range(count):
            publisher.send(Publish(f"{name}/{number}", payload, 0, retain=True))
        assert is_quiet(publisher)
        publisher.publish(f"{name}/last", b"x", 1, retain=True)
    with MqttClient(address) as reader:
        reader.subscribe(f"{name}/#", qos=0)
        assert len({each.topic for each in reader.messages(count + 1)}) == count + 1


def test_a_refused_subscription_gets_no_retained_message(address: str, name: str):
    with MqttClient(address) as client:
        client.publish(name, b"x", 1, retain=True)
        assert client.subscribe(f"{name}#") == (0x8F,)
        assert is_quiet(client)


def test_retained_messages_have_the_qos_and_the_identifier_of_the_subscription(address: str, name: str):
    with MqttClient(address) as client:
        client.publish(name, b"x", 2, retain=True)
        client.send(Subscribe(9, (Subscription(name, 0),), Properties(subscription_ids=(7,))))
        (found,) = client.messages(1)
        assert (found.qos, found.retain, found.properties.subscription_ids) == (0, True, (7,))


def test_the_latest_retained_message_stays(address: str, name: str):
    """Elsewhere, a message that a kept session had begun came back later."""
    publisher = MqttClient(address, name, clean=False, session_expiry_s=60)
    publisher.send(Publish(name, b"old", 2, retain=True, packet_id=5))
    assert publisher.expect(Pubrec) == Pubrec(5)
    publisher.cut()
    with MqttClient(address) as other:
        other.publish(name, b"new", 2, retain=True)
    with MqttClient(address, name, clean=False, session_expiry_s=60) as publisher:
        publisher.send(Publish(name, b"old", 2, retain=True, packet_id=5, is_duplicate=True))
        assert publisher.expect(Pubrec) == Pubrec(5)
        publisher.send(Pubrel(5))
        assert publisher.expect(Pubcomp) == Pubcomp(5)
        publisher.subscribe(name)
        assert publisher.payloads(1) == [b"new"]


def test_what_waited_comes_before_what_comes_now(address: str, name: str):
    """Elsewhere, old and new messages were mixed, or most of the old ones were lost."""
    with MqttClient(address, name, clean=False, session_expiry_s=60) as reader:
        reader.subscribe(name, qos=1)
    with MqttClient(address) as publisher:
        for number in range(60):
            publisher.publish(name, b"%d" % number)
        with MqttClient(address, name, clean=False, session_expiry_s=60) as reader:
            for number in range(60, 90):
                publisher.publish(name, b"%d" % number)
            assert reader.payloads(90) == [b"%d" % number for number in range(90)]


def test_packets_that_only_servers_send_end_the_connection_and_nothing_else(address: str, name: str):
    """Elsewhere, a CONNACK behind the CONNECT ended the broker."""
    with MqttClient(address, name) as other:
        client = MqttClient(address)
        client.send_bytes(bytes.fromhex("2000"))
        assert client.expect(Disconnect).reason is ReasonCode.MALFORMED_PACKET
        client.cut()
        assert is_quiet(other)


def test_others_get_what_a_client_of_a_shared_subscription_has_not_acknowledged(address: str, name: str):
    shared = f"$share/g/{name}"
    with MqttClient(address) as one, MqttClient(address) as publisher:
        other = MqttClient(address)
        for each in (one, other):
            each.subscribe(shared, qos=1)
        for number in range(10):
            publisher.publish(name, b"%d" % number)
        other.cut()
        assert sorted(one.payloads(10)) == [b"%d" % number for number in range(10)]


def test_a_client_that_is_gone_before_its_suback_takes_no_part(address: str, name: str):
    """Found in a review: its place in a shared subscription stayed, and messages waited there."""
    shared = f"$share/g/{name}"
    gone = MqttClient(address)
    gone.send(Subscribe(1, (Subscription(shared, 1), Subscription(f"$queue/{name}", 1))))
    gone.cut()
    with MqttClient(address) as client:
        assert client.subscribe(shared, qos=1) == (1,)
        for number in range(20):
            client.publish(name, b"%d" % number)
        assert sorted(client.payloads(20), key=int) == [b"%d" % number for number in range(20)]


def test_a_release_that_was_not_confirmed_is_repeated(address: str, name: str):
    client = MqttClient(address, name, clean=False, version=Version.V3_1_1)
    client.subscribe(name)
    client.publish(name, b"x", 2)
    message = client.expect(Publish)
    client.send(Pubrec(message.packet_id))
    assert client.expect(Pubrel) == Pubrel(message.packet_id)
    client.cut()
    with MqttClient(address, name, clean=False, version=Version.V3_1_1) as client:
        assert client.expect(Pubrel) == Pubrel(message.packet_id)
        client.send(Pubcomp(message.packet_id))
        assert is_quiet(client)


def test_messages_of_a_shared_subscription_wait_while_all_its_clients_are_away(address: str, name: str):
    """Elsewhere, messages went to clients that were away, and to nobody else."""
    shared, kept = f"$share/g/{name}", {"clean": False, "session_expiry_s": 60}
    with MqttClient(address, f"{name}1", **kept) as client:
        client.subscribe(shared, qos=1)
    with MqttClient(address) as publisher:
        publisher.publish(name, b"x")
    with MqttClient(address, f"{name}1", **kept) as client:
        (found,) = client.messages(1)
        assert found.payload == b"x"
        client.send(Puback(found.packet_id))


def test_version_3_1_resumes_its_session_and_may_mark_any_repetition(address: str, name: str):
    with MqttClient(address, name, version=Version.V3_1, clean=False) as client:
        client.send_bytes(b"\x8a" + encode(Subscribe(1, (Subscription(name, 1),)), V3)[1:])
        assert client.expect(Suback).reasons == (1,)
    with MqttClient(address) as publisher:
        publisher.publish(name, b"x")
    with MqttClient(address, name, version=Version.V3_1, clean=False) as client:
        assert not client.connack.session_present, "that byte is reserved in this version"
        assert client.payloads(1) == [b"x"]


def test_a_bridge_gets_retain_flags_and_not_its_own_messages(address: str, name: str):
    with MqttClient(address, name, version=V3, is_bridge=True) as bridge, MqttClient(address) as other:
        bridge.subscribe(name)
        bridge.publish(name, b"own")
        other.publish(name, b"other", retain=True)
        assert [(each.payload, each.retain) for each in bridge.messages(1)] == [(b"other", True)]


def test_a_job_of_1_mib_reaches_its_worker_with_its_properties(address: str, name: str):
    properties = Properties(content_type="image/png", user_properties=(("note", "n" * 10_000),))
    with MqttClient(address) as client:
        assert client.publish(f"$queue/{name}", bytes(1 << 20), properties=properties) == 0
        client.subscribe(f"$queue/{name}", qos=1)
        (job,) = client.messages(1)
        assert (len(job.payload), job.properties.user_property("note")) == (1 << 20, "n" * 10_000)


@pytest.mark.parametrize(("qos", "retain"), [(0, False), (1, False), (1, True), (2, False)])
def test_nobody_gets_an_ordinary_message_that_no_record_holds(address: str, name: str, qos, retain):
    with MqttClient(address) as client:
        client.subscribe(name, qos=1)
        reason = client.publish(name, bytes(1 << 20), qos, retain=retain)
        assert reason is ReasonCode.QUOTA_EXCEEDED or not qos
        assert client.publish(name, bytes(1020 << 10), qos, retain=retain) == 0
        assert list(map(len, client.payloads(1))) == [1020 << 10]


def test_a_burst_of_jobs_is_answered_in_order_and_stored_before_a_disconnect(address: str, name: str):
    """There are more than a connection stores at once, and one of them is refused."""
    ids, too_large = range(1, 601), 300
    sent = [
        Publish(f"$queue/{name}", bytes(11) if at == too_large else b"%d" % at, 1, packet_id=at) for at in ids
    ]
    with MqttClient(address) as client:
        wanted = json.dumps({"name": name, "partitions": 1, "message_bytes": 10, "order": "none"})
        client.publish("$admin/queue/create", wanted.encode())
        client.send_bytes(b"".join(encode(each, V5) for each in (*sent, Disconnect())))
        answers = [client.expect(Puback) for _ in sent]
    assert [each.packet_id for each in answers] == list(ids)
    assert [each.packet_id for each in answers if each.reason.is_failure] == [too_large]
    with MqttClient(address, version=V3) as worker:
        worker.subscribe(f"$queue/{name}", qos=1)
        assert worker.payloads(len(ids) - 1) == [b"%d" % at for at in ids if at != too_large]
