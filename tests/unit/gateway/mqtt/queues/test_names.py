"""Names of queues become names of topics that the cluster accepts, and back."""

from __future__ import annotations

import re
import uuid

import pytest
from hypothesis import given
from hypothesis import strategies as st

from millpond.wire.names import check_topic_name
from millpond_gateway.mqtt.queues.names import (
    Address,
    BadName,
    Verb,
    default_group_of,
    is_made_up,
    parse_address,
    topic_of,
)

NAMES = st.text(
    st.one_of(
        st.sampled_from("-._/$ a1é"), st.characters(exclude_characters="+#\0", exclude_categories=["Cs"])
    ),
    min_size=1,
    max_size=24,
)


def queue_of(topic: str) -> str | None:
    """The inverse of `topic_of`, which proves that no two queues share a topic."""

    def original(found: re.Match[str]) -> str:
        if found[1] is None:
            return "/"
        return "".join(chr(int(code, 16)) for code in found[1].split("."))

    try:
        queue = re.sub(r"--|-\.([0-9a-f.]+)-", original, topic)
        return queue if topic_of(queue) == topic else None
    except (ValueError, OverflowError):  # no such characters, or no name of a queue
        return None


@given(NAMES)
def test_every_name_has_a_topic_of_its_own(queue):
    topic = topic_of(queue)
    check_topic_name(topic)
    assert queue_of(topic) == queue


@pytest.mark.parametrize(
    ("queue", "topic"),
    [
        ("emails", "emails"),
        ("image-processing.v2", "image-processing.v2"),
        ("tasks/image-processing", "tasks--image-processing"),
        ("a--b", "a-.2d--b"),
        ("emails.dlq", "emails-.2e-dlq"),
        ("emails/low", "emails--low"),
        ("__groups", "-.5f-_groups"),
        ("millpond.replies", "millpond-.2e-replies"),
        ("..", "-.2e-."),
    ],
)
def test_names_stay_readable_and_never_meet_topics_of_another_kind(queue, topic):
    assert topic_of(queue) == topic
    assert queue_of(topic) == queue


def test_a_name_that_is_too_long_is_refused():
    assert len(topic_of("q" * 234)) == 234
    for name in ("q" * 235, "é" * 100):
        with pytest.raises(BadName, match="234 are allowed"):
            topic_of(name)


@pytest.mark.parametrize(
    ("topic", "address"),
    [
        ("$queue/emails", Address(Verb.MESSAGES, "emails")),
        ("$queue/a/b", Address(Verb.MESSAGES, "a/b")),
        ("$queue/a/b/$ack", Address(Verb.ACK, "a/b")),
        ("$queue/dlq/a/b", Address(Verb.MESSAGES, "a/b", is_dead=True)),
        ("$queue/dlq/a/$nack", Address(Verb.NACK, "a", is_dead=True)),
        ("$queue/dlq", Address(Verb.MESSAGES, "dlq")),
        ("$share/mailer/$queue/emails", Address(Verb.MESSAGES, "emails", group="mailer")),
        ("$admin/queue/create", Address(Verb.CREATE)),
        ("$admin/queue/create/config", Address(Verb.CONFIG, "create")),
        ("$admin/queue/a/b/stats", Address(Verb.STATS, "a/b")),
    ],
)
def test_addresses(topic, address):
    assert parse_address(topic) == address


@pytest.mark.parametrize(
    "topic",
    [
        *(
            "$queue/",
            "$queue/#",
            "$queue/+/a",
            "$queue/a/$ack/42",
            "$queue/$ack",
            "$queue/dlq/",
            "$queue/dlq/dlq/a",
        ),
        *(
            "$admin/",
            "$admin/queue/",
            "$admin/queue/a",
            "$admin/queue//stats",
            "$admin/users",
            "$share/g/$admin/queue/a/stats",
        ),
    ],
)
def test_what_means_nothing_is_refused(topic):
    with pytest.raises(BadName):
        parse_address(topic)


def test_a_client_without_a_group_has_that_of_its_id():
    clients = ("mailer-1", "mailer", "", "-7", "{urn:x}-1", "x" * 300)
    assert [default_group_of(client) for client in clients] == [
        "mailer",
        "mailer",
        "mqtt",
        "mqtt",
        "_urn_x_",
        "x" * 200,
    ]


def test_ids_that_libraries_make_up_name_no_group():
    made_up = ["mqttjs_1f2e3d4c", "mqttx_00aa11bb", "mosq-XyZ", "mosqsub|4711-host", "paho123456789012", ""]
    made_up += ["nodered_0123456789abcdef", "amqtt/Ab3dEf6h", str(uuid.UUID(int=7 << 100)), "7a" * 16]
    made_up += [str(uuid.UUID("abcdefab" * 4)), f"auto-{uuid.UUID(int=7)}"]
    chosen = ["mailer-1", "mailer", "mqttjs_mailer", "resizer7", "deadbeef-1", "paho-1"]
    chosen += ["auto-scaler-1", "20260101-worker"]
    assert [each for each in made_up + chosen if is_made_up(each)] == made_up
