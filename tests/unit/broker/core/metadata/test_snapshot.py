"""The image as plain values: nothing gets lost, and equal images have equal digests everywhere."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from millpond.wire.errors import TopicExists
from millpond_broker.core.metadata.apply import (
    EMPTY,
    RESULTS_REMEMBERED,
    MetadataImage,
    digest,
    from_snapshot,
    to_snapshot,
)
from millpond_broker.core.metadata.commands import (
    AllocateProducerIds,
    Barrier,
    DeleteTopic,
)
from millpond_broker.metadata.command_codec import decode_snapshot
from tests.support.builders.metadata import (
    PROPOSER,
    Cluster,
    cluster,
    id_of,
    registration,
    topic,
)
from tests.unit.broker.core.metadata.full_image import lived

ROOT = Path(__file__).parents[5]


@pytest.mark.parametrize("image", [EMPTY, lived()], ids=["empty", "lived"])
def test_a_snapshot_brings_everything_back(image: MetadataImage) -> None:
    again = from_snapshot(json.loads(json.dumps(to_snapshot(image))))
    assert again == image
    assert digest(again) == digest(image)


def test_an_image_from_a_snapshot_goes_on_as_the_one_it_was_taken_of() -> None:
    """A voter that starts from a snapshot and one that never stopped do not part ways."""
    one, other = Cluster(lived()), Cluster(from_snapshot(to_snapshot(lived())))
    for c in (one, other):
        c.sequence = 40
        c.do(registration(1, start=5))
        c.do(AllocateProducerIds(1, c.index, 5))
        c.do(topic("new", (3,)))
    assert one.image == other.image
    assert digest(one.image) == digest(other.image)


def test_a_snapshot_keeps_what_was_forgotten_of_a_proposer() -> None:
    """Or a retry that one voter refuses as too old would be new to another."""
    c = Cluster(lived())
    c.sequence = 40
    for _ in range(RESULTS_REMEMBERED + 1):
        c.do(Barrier())
    assert c.image.proposers[PROPOSER].forgotten_below > 0
    assert from_snapshot(to_snapshot(c.image)) == c.image


def test_versions_that_word_an_error_differently_have_equal_digests(monkeypatch: pytest.MonkeyPatch) -> None:
    """A refusal is replicated as its code and facts, and worded when it is shown."""

    def refuse_with(message: str) -> tuple[str, bytes]:
        monkeypatch.setattr(TopicExists, "message", message)
        c = cluster(1)
        c.must(topic("new", (1,)))
        refused = c.refused(topic("new", (1,)))
        assert (c.sequence, refused) in c.image.proposers[PROPOSER].results
        return str(refused.error), digest(c.image)

    one_text, one_digest = refuse_with("{topic} exists")
    other_text, other_digest = refuse_with("{topic} is taken")
    assert (one_text, other_text) == ("new exists", "new is taken")
    assert one_digest == other_digest


def test_images_that_differ_have_other_digests() -> None:
    c = Cluster(lived())
    seen = {digest(c.image)}
    c.sequence = 40
    for command in (AllocateProducerIds(1, 0, 1), registration(1, start=6), DeleteTopic(id_of("orders"))):
        c.do(command)
        seen.add(digest(c.image))
    assert len(seen) == 4


def test_a_setting_of_a_later_version_in_a_snapshot_is_refused() -> None:
    values = to_snapshot(lived())
    values["topics"][id_of("orders").hex()]["config"]["compaction"] = "deep"
    with pytest.raises(ValueError, match="compaction"):
        decode_snapshot(json.dumps(values).encode())


def test_a_snapshot_of_a_later_format_is_refused() -> None:
    with pytest.raises(ValueError, match="format 3"):
        from_snapshot({**to_snapshot(EMPTY), "format": 3})


def test_the_digest_does_not_depend_on_the_process() -> None:
    """Hashes of text differ between processes; the order of nothing may follow them."""
    program = f"from {lived.__module__} import lived; from {digest.__module__} import digest\n"
    program += "print(digest(lived()).hex())"
    said = {
        subprocess.run(
            [sys.executable, "-c", program],
            env={**os.environ, "PYTHONHASHSEED": seed, "PYTHONPATH": str(ROOT)},
            cwd=ROOT,
            check=True,
            capture_output=True,
            text=True,
            timeout=60,
        ).stdout.strip()
        for seed in ("1", "2", "3")
    }
    assert said == {digest(lived()).hex()}


def test_the_digest_is_what_it_was() -> None:
    """A change of it is a change of format: brokers of two versions in one cluster compare digests."""
    assert digest(EMPTY).hex() == "42250c2c84dcd80a5a458e3900074c58"
