"""The session machine: what it sends, in which order, and what it keeps. No I/O, no clock."""

from __future__ import annotations

import json

import pytest

from millpond_gateway.mqtt.messages import Mark, Message
from millpond_gateway.mqtt.packets import (
    NO_PROPERTIES,
    Connect,
    Packet,
    Properties,
    Puback,
    Pubcomp,
    Publish,
    Pubrec,
    Pubrel,
    ReasonCode,
    Subscription,
    Version,
)
from millpond_gateway.mqtt.packets.codec import Reader
from millpond_gateway.mqtt.packets.fields import Malformed
from millpond_gateway.mqtt.routing.routes import Routes
from millpond_gateway.mqtt.sessions.incoming import RECEIVE_MAX, TOPIC_ALIAS_MAX
from millpond_gateway.mqtt.sessions.outgoing import WAITING_MAX, OutgoingMessage
from millpond_gateway.mqtt.sessions.session import MqttSession
from millpond_gateway.mqtt.sessions.stored import (
    HeldSubscription,
    StoredSession,
    UnacknowledgedMessage,
    only_to_release,
)

NOW_MS = 1_000_000
V5 = Version.V5_0


def connect(*, clean: bool = True, version: Version = V5, **properties: int) -> Connect:
    return Connect(client_id="c", version=version, clean_start=clean, properties=Properties(**properties))


def kept(before: StoredSession | None = None, **properties: int) -> MqttSession:
    return MqttSession("c", connect(session_expiry_s=60, **properties), before)


def message(offset: int = 0, *, qos: int = 1, payload: bytes = b"x", **more: object) -> Message:
    found = Message(
        "t", payload, qos=qos, retain=False, properties=NO_PROPERTIES, sender="other", at_ms=NOW_MS
    )
    found.partition, found.offset = 0, offset
    for name, value in more.items():
        setattr(found, name, value)
    return found


def held(topic_filter: str = "t", *, qos: int = 2, identifier: int = 0, **options: bool) -> HeldSubscription:
    properties = Properties(subscription_ids=(identifier,)) if identifier else NO_PROPERTIES
    return HeldSubscription(Subscription(topic_filter, qos, **options), properties)


def offer(session: MqttSession, offered: Message, *subscriptions: HeldSubscription) -> list[Publish]:
    """What a client with these subscriptions gets when a message comes."""
    routes = Routes[MqttSession]()
    for each in subscriptions or (held(),):
        routes.add(session, each)
    sent = []
    for wanted in routes.for_topic(offered.topic):
        due = session.offer(offered, wanted)
        if due is not None:
            sent.append(session.writer.encode_message(due, NOW_MS))
    return [*publishes(session, *filter(None, sent)), *taken(session)]


def taken(session: MqttSession, now_ms: int = NOW_MS) -> list[Publish]:
    return publishes(session, *(data for _, data in session.take_sendable(now_ms)))


def publishes(session: MqttSession, *sent: bytes) -> list[Publish]:
    found = [*Reader(1 << 28, session.writer.version).feed(b"".join(sent))]
    assert all(isinstance(each, Publish) for each in found)
    return found  # type: ignore[return-value]  # asserted


# --- messages for the client ------------------------------------------------------------------------------


def test_no_more_are_under_way_than_the_client_takes_mqtt_3_3_4_9():
    session = kept(receive_max=2)
    assert [each.packet_id for offset in range(5) for each in offer(session, message(offset))] == [1, 2]
    session.acknowledge(Puback(1))
    assert [each.packet_id for each in taken(session)] == [3]
    session.acknowledge(Puback(9))  # unknown: ignored
    assert taken(session) == []


def test_qos_2_is_released_and_only_then_done_mqtt_4_3_3():
    session = kept()
    (sent,) = offer(session, message(qos=2))
    assert (sent.qos, sent.is_duplicate) == (2, False)
    assert session.acknowledge(Pubcomp(1)) is None  # too early: ignored
    assert session.acknowledge(Pubrec(1)) == Pubrel(1)
    assert not session.progress.is_idle
    session.acknowledge(Pubcomp(1))
    assert session.progress.is_idle
    assert session.acknowledge(Pubrec(1)) == Pubrel(1, ReasonCode.PACKET_IDENTIFIER_NOT_FOUND)


def test_what_a_client_refuses_is_not_sent_again_mqtt_4_4_0_2():
    session = kept()
    offer(session, message(qos=2))
    assert session.acknowledge(Pubrec(1, ReasonCode.QUOTA_EXCEEDED)) is None
    assert session.progress.is_idle


def test_an_acknowledgement_of_another_qos_ends_the_connection():
    session = kept()
    offer(session, message(qos=2))
    with pytest.raises(Malformed):
        session.acknowledge(Puback(1))


def test_overlapping_subscriptions_get_one_message_with_the_highest_qos_mqtt_3_3_4_2():
    subscriptions = held(qos=0, identifier=7), held("#", qos=1, identifier=300), held("+", qos=0)
    (sent,) = offer(kept(), message(qos=2), *subscriptions)
    assert sent.qos == 1
    assert sorted(sent.properties.subscription_ids) == [7, 300]


def test_a_client_gets_none_of_its_own_messages_back_that_it_does_not_want_mqtt_3_8_3_3():
    assert offer(kept(), message(sender="c"), held(no_local=True)) == []
    assert len(offer(kept(), message(), held(no_local=True))) == 1
    (sent,) = offer(kept(), message(sender="c"), held(no_local=True), held("#", qos=0))
    assert sent.qos == 0


def test_the_retain_flag_is_kept_only_where_that_is_wanted_mqtt_3_3_1_12():
    assert [each.retain for each in offer(kept(), message(retain=True))] == [False]
    assert [each.retain for each in offer(kept(), message(retain=True), held(retain_as_published=True))] == [
        True
    ]


def test_aliases_replace_topics_as_far_as_the_client_allows_mqtt_3_1_2_26():
    session = kept(topic_alias_max=1)
    first, second = (offer(session, message(offset))[0] for offset in range(2))
    assert (first.topic, first.properties.topic_alias) == ("t", 1)
    assert (second.topic, second.properties.topic_alias) == ("", 1)
    (other,) = offer(session, message(2, topic="u"), held("u"))
    assert (other.topic, other.properties.topic_alias) == ("u", None)


def test_a_message_that_waits_until_its_session_is_stored_introduces_no_alias():
    """Messages with a lower QoS overtake it, and would use an alias that the client does not know yet."""
    session = kept(topic_alias_max=1)
    sent = [offer(session, message(offset, qos=qos))[0] for offset, qos in enumerate((2, 1, 2))]
    assert [(each.topic, each.properties.topic_alias) for each in sent] == [("t", None), ("t", 1), ("", 1)]


def test_a_message_that_is_too_large_counts_as_sent_mqtt_3_1_2_25():
    session = kept(packet_bytes_max=30)
    assert offer(session, message(payload=bytes(40))) == []
    assert session.progress.is_idle
    assert len(offer(session, message(1))) == 1


@pytest.mark.parametrize("properties", [{}, {"topic_alias_max": 1}])
@pytest.mark.parametrize("qos", [0, 1])
def test_the_size_of_a_packet_is_counted_to_the_byte_mqtt_3_1_2_24(qos: int, properties: dict[str, int]):
    """An alias is left out if need be."""
    size = 2 + 3 + 2 * qos + 1 + 20  # the fixed header, the topic, the packet id, no properties, the payload
    for missing in (0, 1):
        session = kept(packet_bytes_max=size - missing, **properties)
        assert len(offer(session, message(payload=bytes(20), qos=qos))) == 1 - missing


def test_messages_expire_and_tell_what_is_left_mqtt_3_3_2_5():
    session = kept()
    expiring = Properties(message_expiry_s=10)
    (sent,) = offer(session, message(properties=expiring, at_ms=NOW_MS - 4000))
    assert sent.properties.message_expiry_s == 6
    assert offer(session, message(1, properties=expiring, at_ms=NOW_MS - 10_000)) == []


def test_a_session_that_is_full_leaves_the_rest_in_the_log():
    session = kept(receive_max=1)
    for offset in range(WAITING_MAX + 10):
        offer(session, message(offset))
    assert session.behind == {0: WAITING_MAX + 1}
    assert session.resume_offsets([5000]) == (0,)
    assert session.is_lagging


# --- messages of the client -------------------------------------------------------------------------------


def test_a_message_with_qos_2_is_handed_on_once_mqtt_4_3_3_10():
    incoming = MqttSession("c", connect()).incoming
    publish = Publish("t", b"x", 2, packet_id=5)
    assert incoming.accept(publish) == publish
    assert incoming.accept(publish) is None
    incoming.acknowledged(publish, ReasonCode.SUCCESS)
    assert incoming.accept(publish) is None
    assert incoming.release(5) is ReasonCode.SUCCESS
    assert incoming.release(5) is ReasonCode.PACKET_IDENTIFIER_NOT_FOUND
    assert incoming.accept(publish) == publish  # [MQTT-4.3.3-12]: a new message


def test_a_client_that_sends_too_much_at_once_is_refused_mqtt_3_3_4_7():
    incoming = MqttSession("c", connect()).incoming
    for packet_id in range(1, RECEIVE_MAX + 1):
        incoming.accept(Publish("t", b"", 1 + packet_id % 2, packet_id=packet_id))
    with pytest.raises(Malformed) as found:
        incoming.accept(Publish("t", b"", 1, packet_id=RECEIVE_MAX + 1))
    assert found.value.reason is ReasonCode.RECEIVE_MAXIMUM_EXCEEDED


def test_aliases_of_a_client_stand_for_its_topics_mqtt_3_3_2():
    incoming = MqttSession("c", connect()).incoming
    alias = Properties(topic_alias=TOPIC_ALIAS_MAX)
    incoming.accept(Publish("a", b"", properties=alias))
    again = incoming.accept(Publish("", b"", properties=alias))
    assert again is not None
    assert again.topic == "a"
    for wrong in (
        Properties(topic_alias=0),
        Properties(topic_alias=TOPIC_ALIAS_MAX + 1),
        Properties(topic_alias=1),
    ):
        with pytest.raises(Malformed) as found:
            incoming.accept(Publish("", b"", properties=wrong))
        assert found.value.reason is ReasonCode.TOPIC_ALIAS_INVALID


@pytest.mark.parametrize(
    ("publish", "reason"),
    [
        (Publish("", b""), ReasonCode.PROTOCOL_ERROR),
        (Publish("a/+", b""), ReasonCode.TOPIC_NAME_INVALID),  # [MQTT-3.3.2-2]
        (Publish("a", b"", properties=Properties(response_topic="#")), ReasonCode.PROTOCOL_ERROR),
        (Publish("a", b"", properties=Properties(subscription_ids=(1,))), ReasonCode.PROTOCOL_ERROR),
    ],
)
def test_what_a_client_may_not_publish(publish: Publish, reason: ReasonCode):
    with pytest.raises(Malformed) as found:
        MqttSession("c", connect()).incoming.accept(publish)
    assert found.value.reason is reason


# --- across connections -----------------------------------------------------------------------------------


def resumed(session: MqttSession, ends: list[int]) -> MqttSession:
    """The session on another gateway, from what the cluster has."""
    stored = StoredSession.from_bytes(session.to_stored("", ends, (), None).to_bytes())
    again = kept(stored)
    again.behind.update(enumerate(stored.at))
    return again


def read_again(session: MqttSession, *messages: Message) -> list[Publish]:
    """What the client gets while its session catches up."""
    routes = Routes[MqttSession]()
    routes.add(session, held())
    for each in messages:
        for wanted in routes.for_topic(each.topic):
            session.catch_up(each, wanted)
    session.behind.clear()
    session.finish_replay()
    return taken(session)


def test_held_back_messages_keep_their_place_among_replayed_ones_of_the_same_millisecond():
    session = kept()
    session.fall_behind([0])
    for payload, logged_to in (b"2", 1), (b"4", 2):
        live = message(-1, qos=0, payload=payload, after=Mark("0", logged_to))
        assert session.outgoing.queue_in_order(OutgoingMessage(live, 0), is_behind=True)
    sent = read_again(session, message(0, payload=b"1"), message(1, payload=b"3"))
    assert [each.payload for each in sent] == [b"1", b"2", b"3", b"4"]


def test_another_gateway_sends_again_what_is_not_acknowledged_mqtt_4_4_0_1():
    session = kept()
    log = [message(offset, payload=b"%d" % offset) for offset in range(6)]
    for each in log[:5]:
        offer(session, each)
    for packet_id in (1, 3):
        session.acknowledge(Puback(packet_id))
    again = resumed(session, [5])
    assert again.behind == {0: 1}
    sent = read_again(again, *log[1:])
    assert [(each.payload, each.packet_id, each.is_duplicate) for each in sent] == [
        (b"1", 2, True),
        (b"3", 4, True),
        (b"4", 5, True),
        (b"5", 1, False),
    ]


def test_what_a_client_has_of_qos_2_is_released_and_not_sent_again():
    session = kept()
    for offset in range(2):
        offer(session, message(offset, qos=2))
    session.acknowledge(Pubrec(1))
    again = resumed(session, [2])
    released: list[Packet] = [*Reader(1 << 20, V5).feed(b"".join(again.pubrels_to_resend()))]
    assert released == [Pubrel(1)]
    (sent,) = read_again(again, message(0, qos=2), message(1, qos=2))
    assert (sent.packet_id, sent.is_duplicate) == (2, True)
    again.acknowledge(Pubcomp(1))
    again.acknowledge(Pubrec(2))
    again.acknowledge(Pubcomp(2))
    assert again.progress.is_idle
    assert again.progress.done == set()


def test_what_is_gone_from_the_log_holds_nothing_up():
    session = kept(receive_max=2)
    for offset in range(2):
        offer(session, message(offset))
    again = resumed(session, [2])
    assert read_again(again) == []
    assert [each.packet_id for offset in (2, 3) for each in offer(again, message(offset))] == [1, 2]
    assert again.outgoing.reserved == set()


def test_another_gateway_knows_which_messages_of_the_client_are_not_released():
    session = kept()
    session.received[5] = "name"
    again = resumed(session, [0])
    assert again.incoming.accept(Publish("t", b"x", 2, packet_id=5)) is not None  # it may not be stored
    assert again.received == {5: "name"}  # but if it is, the cluster knows it by this
    assert again.release(5) == Pubcomp(5)
    assert again.release(5) == Pubcomp(5, ReasonCode.PACKET_IDENTIFIER_NOT_FOUND)
    assert resumed(session, [0]).release(5) == Pubcomp(5)


def test_a_stored_session_is_read_as_it_was():
    will = message(qos=1)
    will.partition = will.offset = -1
    stored = StoredSession(
        pool_id="h",
        epoch=7,
        expiry_s=60,
        subscriptions={"a/+": held("a/+", identifier=3)},
        at=(4, 0, 9),
        done=((0, 6),),
        received={5: "name"},
        will=will,
        will_delay_s=10,
    )
    again = StoredSession.from_bytes(stored.to_bytes())
    assert again.will is not None
    assert (again.will.topic, again.will.payload, again.will.sender) == ("t", b"x", "other")
    again.will = stored.will
    assert again == stored


def test_wills_are_due_with_their_delay_or_when_the_session_ends_mqtt_3_1_2_8():
    stored = StoredSession(expiry_s=5, away_since_ms=1000, will=message(), will_delay_s=3)
    assert (stored.will_due_ms, stored.expires_at_ms) == (4000, 6000)
    stored.will_delay_s = 30
    assert stored.will_due_ms == 6000


def test_only_a_kept_session_can_be_kept_longer():
    session = MqttSession("c", connect())
    session.change_expiry(None)
    with pytest.raises(Malformed):
        session.change_expiry(10)
    longer = kept()
    longer.change_expiry(0)
    assert not longer.is_persistent


def test_silence_is_longer_than_one_and_a_half_times_the_keep_alive_mqtt_3_1_2_22():
    session = MqttSession("c", Connect(client_id="c", keep_alive_s=10))
    assert not session.is_silent(100.0, 115.0)
    assert session.is_silent(100.0, 115.1)
    assert not MqttSession("c", connect()).is_silent(0.0, 1e9)


# --- when the log loses records, and new ones get their offsets ----------------------------------------


def test_a_subscription_covers_the_offsets_that_are_given_out_again():
    session = kept()
    session.add_subscription(held()._replace(since=(10, 10)))
    assert [each.since for each in session.cut_from(0, 7)] == [(7, 10)]
    assert session.cut_from(0, 8) == []
    assert len(offer(session, message(7), session.subscriptions["t"])) == 1


def test_the_acknowledgement_of_a_lost_message_does_not_count_for_the_new_one():
    session = kept()
    (lost,) = offer(session, message(7))
    session.cut_from(0, 7)
    offer(session, message(7, payload=b"new"))
    session.acknowledge(Puback(lost.packet_id))
    again = resumed(session, [8])
    assert [each.payload for each in read_again(again, message(7, payload=b"new"))] == [b"new"]


def test_the_packet_id_of_a_lost_message_with_qos_2_is_released():
    """Otherwise the client would take a new message with that id for a repetition."""
    session = kept()
    (lost,) = offer(session, message(7, qos=2))
    again = resumed(session, [8])
    again.cut_from(0, 7)
    release = again.writer.encode_packet(Pubrel(lost.packet_id))
    assert [data for _, data in again.take_sendable(NOW_MS)] == [release]
    (new,) = read_again(again, message(7, qos=2, payload=b"new"))
    assert new.packet_id != lost.packet_id
    again.acknowledge(Pubcomp(lost.packet_id))
    assert list(again.outgoing.sent) == [new.packet_id]

    session.cut_from(0, 7)
    assert list(resumed(session, [7]).pubrels_to_resend()) == [release]


def test_a_stored_session_is_cut_where_its_epochs_end():
    kept_one = UnacknowledgedMessage(1, 1, 0, 6)
    stored = StoredSession(
        subscriptions={"t": held()._replace(since=(9, 9))},
        at=(8, 8),
        done=((0, 5), (0, 9), (1, 9)),
        sent=(kept_one, UnacknowledgedMessage(2, 1, 0, 7), UnacknowledgedMessage(3, 2, 0, 8)),
    )
    assert stored.highest_offsets() == {0: 10, 1: 10}
    assert stored.without_lost({0: 7}, {0: 7}) == StoredSession(
        subscriptions={"t": held()._replace(since=(7, 9))},
        at=(7, 8),
        done=((0, 5), (1, 9)),
        sent=(kept_one, only_to_release(3)),
    )


def test_a_heartbeat_of_a_later_epoch_counts_even_with_a_lower_offset():
    stored = StoredSession(at=(10, 10, 10), at_epochs=(0, 0, 1), epochs=(0, 0, 1))
    stored.advance((8, 12, 12, 3), (1, 0, 0, 0))
    assert (stored.at, stored.at_epochs, stored.epochs) == ((8, 12, 10, 3), (1, 0, 1, 0), (0, 0, 1))
    assert StoredSession.from_bytes(stored.to_bytes()) == stored


def test_sessions_and_heartbeats_of_older_gateways_have_no_epochs():
    stored = StoredSession.from_bytes(b'{"at":[10,10]}')
    stored.advance((8, 12), ())
    assert (json.loads(stored.to_bytes())["at"], stored.at_epochs) == ([10, 12], (-1, -1))
