"""Packets of MQTT as bytes. Names end with the statement of the specification, mostly of version 5."""

from __future__ import annotations

import random
from contextlib import suppress

import pytest

from millpond_gateway.mqtt.packets import (
    Connack,
    Connect,
    Packet,
    Pingreq,
    Properties,
    Publish,
    ReasonCode,
    Subscribe,
    Version,
)
from millpond_gateway.mqtt.packets.codec import Reader, UnsupportedVersion, encode
from millpond_gateway.mqtt.packets.fields import Malformed
from tests.unit.gateway.mqtt.samples import Draw

SEED = 20_261_223
PACKETS = 1500
VERSIONS = (Version.V3_1_1, Version.V5_0)
V3, V5 = VERSIONS


def read(data: bytes, version: Version | None = V5, bytes_max: int = 1 << 20) -> list[Packet]:
    return list(Reader(bytes_max, version).feed(data))


def refusal(data: str, version: Version | None = V5) -> ReasonCode:
    """Why these bytes, in hexadecimal, are no packet."""
    with pytest.raises(Malformed) as found:
        read(bytes.fromhex(data), version)
    return found.value.reason


@pytest.mark.parametrize("version", VERSIONS)
def test_what_is_written_is_read_as_it_was(version: Version):
    draw = Draw(SEED, version)
    for _ in range(PACKETS):
        packet = draw.packet()
        assert read(encode(packet, version), version) == [packet], f"seed {SEED}"


@pytest.mark.parametrize("version", VERSIONS)
def test_a_stream_is_read_the_same_however_it_is_cut(version: Version):
    draw, chance = Draw(SEED, version), random.Random(SEED)
    packets = [draw.packet() for _ in range(200)]
    data = b"".join(encode(packet, version) for packet in packets)
    reader, found = Reader(1 << 20, version), list[Packet]()
    while data:
        count = chance.choice((1, 2, 3, 50, 5000))
        found += reader.feed(data[:count])
        data = data[count:]
    assert found == packets


@pytest.mark.parametrize("version", VERSIONS)
def test_each_packet_that_ends_early_is_waited_for_or_refused(version: Version):
    """Cut off at every byte: the stream waits for the rest. With a length that fits, it is refused, or it is
    another packet, whose last fields were left out.
    """
    draw = Draw(SEED, version)
    for kind in draw.kinds:
        data = encode(kind(), version)[:2000]
        head = 2 if data[1] < 0x80 else 3
        for end in range(len(data)):
            assert read(data[:end], version) == []
            body = data[head : max(end, head)]
            if len(body) < 0x80:
                try:
                    found = read(bytes((data[0], len(body))) + body, version)
                except Malformed:
                    continue
                assert len(found) == 1


@pytest.mark.parametrize("version", VERSIONS)
def test_bytes_that_are_no_packets_raise_nothing_else(version: Version):
    chance, draw = random.Random(SEED), Draw(SEED, version)
    for _ in range(PACKETS):
        data = bytearray(encode(draw.packet(), version))
        for _ in range(chance.randrange(1, 4)):
            data[chance.randrange(len(data))] = chance.randrange(256)
        with suppress(Malformed):
            read(bytes(data), version)


def test_the_first_packet_is_connect_mqtt_3_1_0_1():
    assert refusal("c000", None) is ReasonCode.PROTOCOL_ERROR
    assert refusal("47", None) is ReasonCode.PROTOCOL_ERROR  # GET, and no more bytes are waited for


def test_a_packet_that_is_too_large_is_refused_by_its_length():
    with pytest.raises(Malformed) as found:
        read(bytes.fromhex("30ffffff7f"))
    assert found.value.reason is ReasonCode.PACKET_TOO_LARGE


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        ("36050001610001", ReasonCode.MALFORMED_PACKET),  # QoS 3: [MQTT-3.3.1-4]
        ("380400016100", ReasonCode.MALFORMED_PACKET),  # DUP with QoS 0: [MQTT-3.3.1-2]
        ("3206000161000000", ReasonCode.MALFORMED_PACKET),  # packet id 0: [MQTT-2.2.1-3]
        ("300400010000", ReasonCode.MALFORMED_PACKET),  # NUL in a topic: [MQTT-1.5.4-2]
        ("30060003eda08000", ReasonCode.MALFORMED_PACKET),  # a surrogate: [MQTT-1.5.4-1]
        ("30050001610201", ReasonCode.MALFORMED_PACKET),  # properties that end early
        ("3008000161040102" + "0101", ReasonCode.PROTOCOL_ERROR),  # a flag that is 2
        ("3008000161040101" + "0101", ReasonCode.PROTOCOL_ERROR),  # a property that comes twice
        ("30060001610211ff", ReasonCode.MALFORMED_PACKET),  # the property of another packet
        ("6002" + "0001", ReasonCode.MALFORMED_PACKET),  # the flags of PUBREL: [MQTT-3.6.1-1]
        ("8006" + "000100000161", ReasonCode.MALFORMED_PACKET),  # of SUBSCRIBE: [MQTT-3.8.1-1]
        ("8203" + "000100", ReasonCode.PROTOCOL_ERROR),  # no filter: [MQTT-3.8.3-2]
        ("8207" + "00010000016140", ReasonCode.MALFORMED_PACKET),  # reserved options: [MQTT-3.8.3-5]
        ("a003" + "000100", ReasonCode.MALFORMED_PACKET),  # of UNSUBSCRIBE: [MQTT-3.10.1-1]
        ("a203" + "000100", ReasonCode.PROTOCOL_ERROR),  # no filter: [MQTT-3.10.3-2]
        ("0000", ReasonCode.MALFORMED_PACKET),  # there is no type 0
        ("c08000", ReasonCode.MALFORMED_PACKET),  # a length of two bytes that needs one: [MQTT-1.5.5-1]
        ("c08080808001", ReasonCode.MALFORMED_PACKET),  # a length of five bytes
        ("c00100", ReasonCode.MALFORMED_PACKET),  # PINGREQ with a body
    ],
)
def test_malformed_packets_have_the_reason_that_the_specification_asks_for(data: str, reason: ReasonCode):
    assert refusal(data) is reason


@pytest.mark.parametrize(
    "flags",
    [
        "03",  # reserved: [MQTT-3.1.2-3]
        "0a",  # the QoS of a will that there is not: [MQTT-3.1.2-11]
        "22",  # and its retain flag: [MQTT-3.1.2-13]
        "1e",  # QoS 3: [MQTT-3.1.2-12]
        "42",  # a password without a name, in version 3.1.1
    ],
)
def test_connect_with_flags_that_do_not_fit_is_refused_mqtt_3_1_4_1(flags: str):
    assert refusal(f"100e00044d51545404{flags}003c" + "000161" + "00", None).is_failure


def test_other_versions_are_told_which_there_are_mqtt_3_1_2_2():
    for data, answers_in in (
        ("1010" + "00064d514973647002" + "02003c" + "00026162", V3),
        ("100e" + "00044d51545406" + "02003c" + "00026162", V5),
    ):
        with pytest.raises(UnsupportedVersion) as found:
            read(bytes.fromhex(data), None)
        assert found.value.answers_in is answers_in


def test_the_reader_learns_the_version_from_connect():
    connect = Connect(client_id="a", version=V5)
    message = Publish("t", b"x", properties=Properties(topic_alias=1))
    reader = Reader(1 << 20)
    assert list(reader.feed(encode(connect, V5) + encode(message, V5))) == [connect, message]


def test_version_3_gets_the_nearest_code():
    assert encode(Connack(ReasonCode.BAD_USER_NAME_OR_PASSWORD), V3) == bytes.fromhex("20020004")
    assert encode(Connack(ReasonCode.SERVER_BUSY), V3) == bytes.fromhex("20020003")
    assert encode(Pingreq(), V3) == encode(Pingreq(), V5)


def test_options_of_version_5_are_refused_in_version_3():
    data = "8206" + "000100016104"
    assert refusal(data, V3) is ReasonCode.MALFORMED_PACKET
    assert isinstance(read(bytes.fromhex("8207" + "00010000016104"))[0], Subscribe)
