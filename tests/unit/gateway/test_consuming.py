"""Which topic is meant where none is named."""

from __future__ import annotations

import pytest

from millpond.wire.companions import REPLIES, TRACES
from millpond_gateway.http.routes.consuming import _main_topic_names
from millpond_gateway.kafka.handlers.metadata import OF_GATEWAYS
from millpond_gateway.mqtt.queues.catalog import TOPIC as QUEUES
from millpond_gateway.mqtt.routing.live import LIVE
from millpond_gateway.mqtt.routing.log import MESSAGES
from millpond_gateway.mqtt.routing.retained import RETAINED
from millpond_gateway.mqtt.sessions.table import SESSIONS


@pytest.mark.parametrize(
    ("topics", "own"),
    [
        (["emails", "emails.dlq", "emails.low"], ["emails"]),
        (["emails", "emails.low", "emails.low.dlq"], ["emails"]),
        (["orders.low", "prices"], ["orders.low", "prices"]),
        (["orders", REPLIES, TRACES, QUEUES, LIVE, MESSAGES, RETAINED, SESSIONS, *OF_GATEWAYS], ["orders"]),
        (["kafka.orders", "mqtt.prices"], ["kafka.orders", "mqtt.prices"]),
    ],
)
def test_what_belongs_to_a_topic_is_no_other_topic(topics: list[str], own: list[str]):
    """`GET /consume` still finds the only topic after its first dead letter."""
    assert _main_topic_names(topics) == own
