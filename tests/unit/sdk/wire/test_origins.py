"""A copy of a topic notes its origins, and where it ended (rule M6)."""

from __future__ import annotations

import pytest

from millpond.wire.origins import (
    ORIGIN_NOTES_MAX,
    ORIGINS_MAX,
    Lineage,
    Origin,
    lineage_of,
    notes_of_complete_copy,
    request_for_copy,
    topic_mark_of,
)
from millpond_broker.core.metadata import topic_config


def moved(*ends_of_moves: list[int], config: dict[str, str] | None = None) -> tuple[Lineage, dict[str, str]]:
    """Copy the topic b"0" to b"1", that to b"2", and so on. Return the last copy's lineage and settings."""
    own = config or {}
    config = own
    for number, ends in enumerate(ends_of_moves):
        copy_id = b"%d" % (number + 1)
        epochs = [number] * len(ends)
        config = own | notes_of_complete_copy(
            b"%d" % number, config, copy_id=copy_id, ends=ends, epochs=epochs
        )
        topic_config.TopicConfig.parse(config)
    return lineage_of(copy_id, config), config


def test_an_earlier_origin_ends_at_the_least_end_of_all_copies_since():
    lineage, _ = moved([10, 20], [50, 15, 7])
    assert lineage.origins == (
        Origin(topic_mark_of(b"1"), (50, 15, 7)),
        Origin(topic_mark_of(b"0"), (10, 15)),
    )
    assert lineage.epochs == (1, 1, 1)
    assert lineage.is_complete


def test_a_copy_that_is_being_filled_names_its_origins_without_their_ends():
    _, config = moved([123_456] * 100, config={"note.owner": "billing"})
    request = request_for_copy(b"1", {"name": "t", "config": config})
    assert request["config"].keys() == {"note.owner", "note.origin.0"}
    lineage = lineage_of(b"2", request["config"])
    assert lineage.origins == (Origin(topic_mark_of(b"1")), Origin(topic_mark_of(b"0")))
    assert not lineage.is_complete


def test_notes_that_a_tool_has_copied_to_another_topic_say_nothing():
    _, config = moved([10])
    assert lineage_of(b"another", config) == Lineage()


@pytest.mark.parametrize(
    "text",
    ["", "{", "[]", "{}", "[" * 10_000]
    + [f'{{"origins":[[1,[{end}]]],"copy":null,"epochs":[]}}' for end in ("-1", '"1"', "1.5")],
    ids=lambda text: text[:24],
)
@pytest.mark.usefixtures("deep_recursion")
def test_damaged_notes_say_nothing(text):
    assert lineage_of(b"1", {"note.origin.0": text}) == Lineage()


def test_the_earliest_origins_are_forgotten_first():
    lineage, _ = moved(*[[10]] * (ORIGINS_MAX + 1))
    assert lineage.origin(topic_mark_of(b"1")) is not None
    assert lineage.origin(topic_mark_of(b"0")) is None


@pytest.mark.parametrize(("partitions", "kept"), [(100, 3), (1000, 1), (2000, 0)])
def test_a_large_topic_keeps_as_many_origins_as_fit(partitions, kept):
    lineage, config = moved(*[[123_456_789] * partitions] * 3)
    latest_first = list(map(topic_mark_of, (b"2", b"1", b"0")))
    assert [origin.mark for origin in lineage.origins] == latest_first[:kept]
    assert len(config) <= ORIGIN_NOTES_MAX


@pytest.mark.parametrize(("other_notes", "kept"), [(63, 1), (64, 0)])
def test_a_lineage_takes_only_the_notes_that_are_free(other_notes, kept):
    lineage, _ = moved([10], config={f"note.{number}": "taken" for number in range(other_notes)})
    assert len(lineage.origins) == kept
