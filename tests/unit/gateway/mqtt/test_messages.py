"""Messages as records of the cluster, which other programs write, too."""

from __future__ import annotations

import pytest

from millpond_gateway.mqtt.messages import decode_message, encode_message, headers_of, message_of
from millpond_gateway.mqtt.packets import Properties, Publish, Version

FULL = Properties(
    message_expiry_s=60,
    payload_format=1,
    content_type="text/plain",
    response_topic="back",
    correlation_data=b"7",
    user_properties=(("a", "1"), ("a", "2"), ("", "3"), ("mqtt-qos", "4"), ("content-type", "5")),
)


def test_a_message_comes_back_from_its_record_as_it_was():
    publish = Publish("t", b"x", 2, retain=True, properties=FULL)
    found = message_of("t", b"x", headers_of(publish, "me"), at_ms=5)
    assert (found.qos, found.retain, found.sender, found.properties) == (2, True, "me", FULL)
    again = decode_message(encode_message(found))
    assert (again.topic, again.payload, again.at_ms, again.properties) == ("t", b"x", 5, FULL)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("content-type", bytes(65_536)),
        ("note", b"\xff" * 22_000),
        ("n" * 65_536, b""),
        ("mqtt-correlation-data", bytes(65_536)),
        ("mqtt-expiry", b"99999999999"),
        ("mqtt-payload-format", b"7"),
        ("mqtt-qos", b"9"),
    ],
)
def test_what_mqtt_has_no_room_for_is_left_out(name: str, value: bytes):
    found = message_of("t", b"x", [(name, value), ("other", b"1")], at_ms=0)
    assert found.properties.user_properties == (("other", "1"),)
    for version in Version:
        found.encoded(version, found.qos, retain=False)
