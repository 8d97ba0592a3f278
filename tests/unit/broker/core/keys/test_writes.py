"""Deciding a round of writes, and finding its results again (rules K3 and K4)."""

from __future__ import annotations

from random import Random

import pytest

from millpond.wire.errors import TooManyKeys
from millpond.wire.keys import NO_VERSION, KeyOutcome, KeyWrite
from millpond_broker.core.keys.index import KeyIndex
from millpond_broker.core.keys.writes import Round, batch_of, decide
from tests.unit.broker.core.keys.logs import Log

FULL = TooManyKeys(topic="t", partition=0, limit=1)


@pytest.mark.parametrize("seed", range(10))
def test_the_headers_of_a_log_tell_which_writes_of_the_last_round_it_has(seed):
    """Also if a new leader has only the first batches of the round."""
    random, log, index, versions = Random(seed), Log(), KeyIndex(0), {}
    for number in range(20):
        its, written = Round(7, number), {}
        keys = [b"%d" % random.randrange(12) for _ in range(random.randint(1, 20))]
        writes = [KeyWrite(key, b"v", random.choice((None, 0, versions.get(key, 0)))) for key in keys]
        runs, others = decide(writes, log.apply_to(index), first_id=0, keys_max=99, too_many=lambda: FULL)
        assert sorted([*(at for run in runs for at in run), *(each.id for each in others)]) == [
            *range(len(keys))
        ]
        assert not any(each.id == 0 and each.outcome is KeyOutcome.AGAIN for each in others), (
            "it makes progress"
        )
        assert not its.has_begun(log.producers)
        for run in runs[: random.choice((0, 1, 9, 9))]:
            for version, at in enumerate(run, log.end + 1):
                assert writes[at].if_version in (None, versions.get(keys[at], 0))
                written[at] = versions[keys[at]] = version
            log.append(batch_of(writes[run.start : run.stop], 0, its.producer(run.start)))
        log.append(its.fence(log.producers))
        assert its.has_begun(log.producers)
        assert its.fence(log.producers) is None
        told = [
            each.version + step if each.outcome is KeyOutcome.WRITTEN else None
            for each in its.results(log.producers, 0, len(keys))
            for step in range(each.more + 1)
        ]
        assert told == [written.get(at) for at in range(len(keys))]


def decided(log, writes, keys_max=99, **limits):
    """Return the outcome of each write of a round."""
    index = log.apply_to(KeyIndex(0))
    _, others = decide(writes, index, first_id=0, keys_max=keys_max, too_many=lambda: FULL, **limits)
    outcomes = {each.id: each.outcome.name for each in others}
    return [outcomes.get(at, "WRITTEN") for at in range(len(writes))]


def test_a_deletion_in_a_round_makes_room_only_if_its_key_exists():
    log, new = Log(), KeyWrite(b"new", b"v", None, 0)
    log.append(batch_of([KeyWrite(b"old", b"v", None, 0)], 0))
    assert decided(log, [new._replace(value=None), new], keys_max=1) == ["WRITTEN", "FAILED"]
    assert decided(log, [KeyWrite(b"old", None, None, 0), new], keys_max=1) == ["WRITTEN", "WRITTEN"]


def test_a_write_that_depends_on_the_one_before_happens_only_with_it():
    log = Log()
    log.append(batch_of([KeyWrite(b"taken", b"v")], 0))
    free, taken, second = (
        KeyWrite(b"free", b"v", 0),
        KeyWrite(b"taken", b"v", 0),
        KeyWrite(b"2", b"v", NO_VERSION, 0, 0),
    )
    assert decided(log, [free, second]) == ["WRITTEN", "WRITTEN"]
    assert decided(log, [free, taken, second]) == ["WRITTEN", "CONFLICT", "CONFLICT"]
    assert decided(log, [second]) == ["CONFLICT"]
    assert decided(log, [free, second._replace(key=b"taken")]) == ["WRITTEN", "CONFLICT"], (
        "by its own version"
    )


def test_the_second_write_of_a_pair_happens_only_after_the_first():
    """Released SDKs claim a unique key and a job's status so. Alone, the second would fail."""
    pairs = [
        (KeyWrite(b"key", b"v", 0), KeyWrite(job, b"v", 1 << 62, None, 0)) for job in (b"winner", b"loser")
    ]
    writes = [write for pair in pairs for write in pair]
    runs, _ = decide(writes, Log().apply_to(KeyIndex(0)), first_id=0, keys_max=99, too_many=lambda: FULL)
    assert runs == [range(2)]
