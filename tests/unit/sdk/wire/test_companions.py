"""Names that producers, workers and brokers agree on."""

import pytest

from millpond.wire.companions import DEAD_LETTERS, PRIORITIES, WEIGHTS, companion


def test_each_priority_but_normal_has_a_topic_of_its_own() -> None:
    assert [companion("emails", priority) for priority in PRIORITIES] == [
        "emails.critical",
        "emails.high",
        "emails",
        "emails.low",
        "emails.background",
    ]
    assert f"emails{DEAD_LETTERS}" == "emails.dlq"


def test_an_unknown_priority_is_refused_with_those_that_exist() -> None:
    with pytest.raises(
        ValueError, match="must be one of critical, high, normal, low, background, not 'urgent'"
    ):
        companion("emails", "urgent")


def test_weights_name_the_priorities_in_their_order_and_add_up_to_a_hundred() -> None:
    assert tuple(WEIGHTS) == PRIORITIES
    assert sum(WEIGHTS.values()) == 100
