"""Which topic is meant where none is named."""

from __future__ import annotations

import pytest

from millpond_gateway.http.routes.consuming import _main_topic_names


@pytest.mark.parametrize(
    ("topics", "own"),
    [
        (["emails", "emails.dlq", "emails.low"], ["emails"]),
        (["emails", "emails.low", "emails.low.dlq"], ["emails"]),
        (["orders.low", "prices"], ["orders.low", "prices"]),
    ],
)
def test_what_belongs_to_a_topic_is_no_other_topic(topics: list[str], own: list[str]):
    """`GET /consume` still finds the only topic after its first dead letter."""
    assert _main_topic_names(topics) == own
