"""Converts between MQTT properties and the headers and options of a queue's records."""

from __future__ import annotations

import math
import time
from collections.abc import Container
from typing import Any, Final, NamedTuple

from millpond.worker import Message
from millpond_gateway.mqtt.packets import NO_PROPERTIES, Properties
from millpond_gateway.shared.headers import NOT_PASSED_ON

PARTITION_KEY: Final = "partition-key"
DELAY: Final = "delay"
PRIORITY: Final = "priority"
TTL: Final = "ttl"
OPTION_PROPERTIES: Final = (PARTITION_KEY, DELAY, PRIORITY, TTL)
"""User properties that say how to store a message. They are not stored with it."""
PRIORITIES: Final = ("critical", "high", "normal", "low", "background")

MESSAGE_ID: Final = "message-id"
ATTEMPT: Final = "attempt"
GROUP_ID: Final = "group-id"
QUEUE: Final = "queue"
OFFSET: Final = "offset"
SOURCE: Final = "source-topic"
"""The header with the MQTT topic of a message that a queue has received through a binding."""
DELIVERY_PROPERTIES: Final = (MESSAGE_ID, ATTEMPT, GROUP_ID, QUEUE, OFFSET, PARTITION_KEY)
"""The user properties that the gateway sets on each delivery. Stored headers with these names are left out,
such as those of a job that a worker has passed on with its old properties.
"""

CONTENT_TYPE: Final = "content-type"
RESPONSE_TOPIC: Final = "mqtt-response-topic"
CORRELATION_DATA: Final = "mqtt-correlation-data"
IS_TEXT: Final = "mqtt-payload-format"
EXPIRES: Final = "millpond-expires"
"""The SDK's header for the time at which a message expires. For a job with a delay, the gateway sets this
header itself.
"""

STRING_BYTES_MAX: Final = 65_535
SECONDS_MAX: Final = 366 * 86_400.0


class BadProperty(ValueError):
    """A user property has an invalid value."""


class JobOptions(NamedTuple):
    """The partition key, delay, priority and TTL with which a job is stored. Times are in seconds."""

    key: bytes | None = None
    delay: float = 0.0
    priority: Any = None
    ttl: float | None = None


NO_OPTIONS: Final = JobOptions()


def job_options_of(properties: Properties) -> JobOptions:
    """Read the user properties that say how to store a message. Raises BadProperty."""
    if properties is NO_PROPERTIES:
        return NO_OPTIONS
    if not properties.user_properties:
        return JobOptions(ttl=ttl_of(properties))
    given = {name: value for name, value in properties.user_properties if name in OPTION_PROPERTIES}
    priority = given.get(PRIORITY)
    if priority is not None and priority not in PRIORITIES:
        raise BadProperty(f"{PRIORITY} is {priority!r}, and not one of {', '.join(PRIORITIES)}")
    ttl = parse_seconds(TTL, given[TTL]) if TTL in given else ttl_of(properties)
    if ttl == 0:
        raise BadProperty(f"{TTL} is 0: the message would expire before anybody gets it")
    key = given.get(PARTITION_KEY)
    return JobOptions(
        key=None if key is None else key.encode(),
        delay=parse_seconds(DELAY, given[DELAY]) if DELAY in given else 0.0,
        priority=priority,
        ttl=ttl,
    )


def ttl_of(properties: Properties) -> float | None:
    """Return the Message Expiry Interval as a TTL. MQTT allows 0, and the cluster does not."""
    seconds = properties.message_expiry_s
    return None if seconds is None else max(0.001, seconds)


def parse_seconds(name: str, text: str) -> float:
    """Parse a number of seconds. Raises BadProperty."""
    try:
        seconds = float(text)
    except ValueError:
        seconds = math.nan
    if not 0 <= seconds <= SECONDS_MAX:
        raise BadProperty(f"{name} is {text[:40]!r}, and not a number of seconds up to a year")
    return seconds


def headers_of(
    properties: Properties, leave_out: Container[str] = OPTION_PROPERTIES
) -> list[tuple[str, bytes]]:
    """Return a record's headers: the user properties by name, and the properties that describe the
    payload.
    """
    headers = [
        (name, value.encode())
        for name, value in properties.user_properties
        if name not in leave_out and name not in NOT_PASSED_ON
    ]
    if properties.content_type is not None:
        headers.append((CONTENT_TYPE, properties.content_type.encode()))
    if properties.response_topic is not None:
        headers.append((RESPONSE_TOPIC, properties.response_topic.encode()))
    if properties.correlation_data is not None:
        headers.append((CORRELATION_DATA, properties.correlation_data))
    if properties.payload_format:
        headers.append((IS_TEXT, b"1"))
    return headers


def with_expiry_header(headers: list[tuple[str, bytes]], seconds: float) -> list[tuple[str, bytes]]:
    """Add the header that makes a message expire this many seconds from now."""
    return [*headers, (EXPIRES, str(math.ceil(1000 * (time.time() + seconds))).encode())]


def properties_of(
    message: Message[Any, Any],
    queue: str,
    group: str,
    subscription_ids: tuple[int, ...],
    expires_in: float | None,
) -> Properties:
    """Return the properties of a delivery to a client of version 5."""
    told = [
        (MESSAGE_ID, message.id),
        (ATTEMPT, str(message.attempt)),
        (GROUP_ID, group),
        (QUEUE, queue),
        (OFFSET, str(message.offset)),
    ]
    if message.key is not None and (key := to_mqtt_string(message.key)) is not None:
        told.append((PARTITION_KEY, key))
    known: dict[str, bytes] = {}
    for name, value in message.headers.multi_items():
        if name in (CONTENT_TYPE, RESPONSE_TOPIC, CORRELATION_DATA, IS_TEXT):
            known[name] = value
        elif (
            name not in DELIVERY_PROPERTIES
            and name != EXPIRES
            and (text := to_mqtt_string(value)) is not None
        ):
            told.append((to_mqtt_string(name.encode()) or "", text))
    response_topic = to_mqtt_string(known.get(RESPONSE_TOPIC, b"")) or None
    if response_topic is not None and ("+" in response_topic or "#" in response_topic):
        response_topic = None  # a producer outside MQTT set an invalid one
    correlation = known.get(CORRELATION_DATA)
    if correlation is not None and len(correlation) > STRING_BYTES_MAX:
        correlation = None
    return Properties(
        payload_format=1 if IS_TEXT in known else None,
        message_expiry_s=None if expires_in is None else max(1, math.ceil(expires_in)),
        content_type=to_mqtt_string(known[CONTENT_TYPE]) if CONTENT_TYPE in known else None,
        response_topic=response_topic,
        correlation_data=correlation,
        subscription_ids=subscription_ids,
        user_properties=tuple(told),
    )


def to_mqtt_string(data: bytes) -> str | None:
    """Convert bytes to a valid MQTT string, or return None if they are too long for one."""
    if len(data) > STRING_BYTES_MAX // 3:  # each byte that is not valid UTF-8 would grow to three bytes
        try:
            text = data.decode()
        except UnicodeDecodeError:
            return None
        return None if len(data) > STRING_BYTES_MAX else text.replace("\0", " ")
    return data.decode(errors="replace").replace("\0", "\N{REPLACEMENT CHARACTER}")
