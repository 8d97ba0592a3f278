"""What is known of all topics without a scan is what a scan finds."""

from __future__ import annotations

from dataclasses import replace

import pytest

from millpond_broker.core.metadata.commands import DeleteTopic
from millpond_broker.core.metadata.image import Tally, frozen
from millpond_broker.core.metadata.topic_changes import STEPS_MAX, changed_topics, tally, with_topics
from tests.support.builders.metadata import cluster, id_of, topic


@pytest.mark.parametrize("added", [0, 1, STEPS_MAX - 3, STEPS_MAX - 2, 2 * STEPS_MAX])
def test_a_reader_is_told_all_changes_however_far_it_is_behind(added: int) -> None:
    made = cluster(1)
    made.must(topic("kept", (1,)))
    made.must(topic("deleted", (1,)))
    before = made.image
    made.must(DeleteTopic(id_of("deleted")))
    made.must(topic("brief", (1,)))
    made.must(DeleteTopic(id_of("brief")))
    names = [f"new-{number}" for number in range(added)]
    for name in names:
        made.must(topic(name, (1,)))
    assert sorted(changed_topics(before, made.image)) == sorted(map(id_of, ["deleted", *names]))
    assert made.image.summary is not None
    assert len(made.image.summary.steps) <= STEPS_MAX


def test_images_that_do_not_descend_from_each_other_are_compared_in_full() -> None:
    made = cluster(1)
    made.must(topic("a", (1,)))
    made.must(topic("b", (1,)))
    without_a, without_b = (with_topics(made.image, removed=[id_of(name)]) for name in "ab")
    assert set(changed_topics(without_a, without_b)) == {id_of("a"), id_of("b")}


def test_counts_follow_the_topics_also_if_those_are_replaced_in_another_way() -> None:
    made = cluster(1, 2, 3)
    made.must(topic("a", (1, 2), (2, 1)))
    before = made.image
    made.must(topic("b", (3, 1)))
    assert tally(made.image) == Tally(3, 0, {1: 1, 2: 1, 3: 1}, {1: 3, 2: 2, 3: 1})
    emptied = replace(made.image, topics=frozen({}))
    assert tally(emptied) == Tally(0, 0, {}, {})
    assert changed_topics(before, emptied) == [id_of("a")]
    made.must(DeleteTopic(id_of("b")))
    assert tally(made.image) == tally(before)
