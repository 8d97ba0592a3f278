"""A queue's paused keys in the metadata (rule Q25)."""

from __future__ import annotations

import json
import random
import tracemalloc

import pytest

from millpond.wire.errors import ErrorCode
from millpond_broker.core.metadata.apply import digest, from_snapshot, to_snapshot
from millpond_broker.core.metadata.commands import ChangePausedKeys, DeleteQueue, SetQueue
from millpond_broker.core.metadata.stored_levels import PAUSED_KEYS_LEVEL
from millpond_broker.core.queues import settings
from millpond_broker.core.queues.paused_keys import PausedKeys
from millpond_broker.core.queues.placement.record_keys import order_key
from tests.support.builders.metadata import Cluster, id_of
from tests.unit.broker.core.metadata.levels import at_level

QUEUE = id_of("emails"), "mailers"


def ordered(level: int = PAUSED_KEYS_LEVEL) -> Cluster:
    c = at_level(level)
    c.must(SetQueue(*QUEUE, (("order", "key"),)))
    return c


def paused(c: Cluster):
    return settings.settings_of(c.image, *QUEUE).paused_keys


def test_random_changes_agree_with_a_set_and_survive_a_snapshot():
    c, model, dice = ordered(), set(), random.Random(1)
    keys = [b"", b",", *(dice.randbytes(dice.randint(1, 9)) for _ in range(600))]
    for _ in range(30):
        pause, resume = dice.sample(keys, 200), dice.sample(keys, 100)
        before = paused(c)
        c.must(ChangePausedKeys(*QUEUE, tuple(pause), tuple(resume)))
        assert before.keys() - paused(c).keys() == {order_key(key) for key in model & {*resume}}
        model = (model | {*pause}) - {*resume}
        assert dict(paused(c)) == {order_key(key): key for key in model}
        again = from_snapshot(json.loads(json.dumps(to_snapshot(c.image))))
        assert (again, digest(again)) == (c.image, digest(c.image))
    c.must(ChangePausedKeys(*QUEUE, resume=tuple(keys)))
    assert "paused_keys" not in json.dumps(to_snapshot(c.image))
    assert from_snapshot(to_snapshot(c.image)) == c.image


def test_the_keys_stay_the_same_object_until_they_change():
    c = ordered()
    c.must(ChangePausedKeys(*QUEUE, (b"acme",)))
    before = paused(c)
    c.must(ChangePausedKeys(*QUEUE, (b"acme",), (b"never paused",)))
    c.must(SetQueue(*QUEUE, (("rate", "5"),)))
    assert paused(c) is before
    c.must(ChangePausedKeys(*QUEUE, (b"beta",)))
    assert list(before.values()) == [b"acme"]


def test_one_more_key_beside_many_copies_few_of_them():
    many = PausedKeys({}).changed(b"customer-%d" % n for n in range(100_000))
    tracemalloc.start()
    more = many.changed([b"one more"])
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert len(more) == 100_001
    assert peak_bytes < 100_000


def test_paused_keys_and_on_dead_keep_the_order_that_they_need():
    c = ordered()
    c.must(ChangePausedKeys(*QUEUE, (b"acme",)))
    for change in (SetQueue(*QUEUE, (("order", "strict"),)), SetQueue(*QUEUE, unset=("order",))):
        assert c.refused(change).code is ErrorCode.INVALID_CONFIG
    c.must(ChangePausedKeys(*QUEUE, resume=(b"acme",)))
    c.must(SetQueue(*QUEUE, (("order", "strict"), ("on_dead", "pause"))))
    for change in (ChangePausedKeys(*QUEUE, (b"acme",)), SetQueue(*QUEUE, unset=("order",))):
        assert c.refused(change).code is ErrorCode.INVALID_CONFIG


def test_a_command_beyond_the_limit_pauses_nothing(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(settings, "KEYS_MAX", 2)
    c = ordered()
    assert c.refused(ChangePausedKeys(*QUEUE, (b"a", b"b", b"c"))).code is ErrorCode.INVALID_CONFIG
    assert not paused(c)


def test_the_keys_are_deleted_with_their_queue():
    c = ordered()
    c.must(ChangePausedKeys(*QUEUE, (b"acme",)))
    c.must(DeleteQueue(*QUEUE))
    assert c.refused(ChangePausedKeys(*QUEUE, (b"acme",))).code is ErrorCode.UNKNOWN_GROUP
    c.must(SetQueue(*QUEUE))
    assert not paused(c)


def test_a_cluster_below_the_level_refuses_both_as_the_previous_release_does():
    c = ordered(PAUSED_KEYS_LEVEL - 1)
    assert c.refused(ChangePausedKeys(*QUEUE, (b"acme",))).code is ErrorCode.UNSUPPORTED_FORMAT
    assert c.refused(SetQueue(*QUEUE, (("on_dead", "pause"),))).code is ErrorCode.INVALID_CONFIG
