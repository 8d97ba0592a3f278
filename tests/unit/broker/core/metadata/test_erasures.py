"""Erasures in the metadata (rules E1 and E4)."""

from __future__ import annotations

from millpond.wire.erasures import DIGEST_BYTES, KEYS_MAX
from millpond.wire.errors import ErrorCode
from millpond_broker.core.metadata.apply import from_snapshot, to_snapshot
from millpond_broker.core.metadata.commands import BeginErasure, ConfirmErasure, ErasedEnds, SetAgreedTime
from millpond_broker.core.metadata.erasures import KEPT_MS
from millpond_broker.core.metadata.stored_levels import ERASURES_LEVEL
from tests.support.builders.metadata import id_of
from tests.unit.broker.core.metadata.levels import at_level


def beginning(topic="emails", keys=1):
    return BeginErasure((ErasedEnds(id_of(topic), (7,)),), bytes(16), b"\xff" * DIGEST_BYTES * keys)


def begin(c, keys=1):
    c.must(beginning(keys=keys))
    return c.image.erasures[-1].number


def test_an_erasure_begins_a_leader_epoch_and_survives_a_snapshot():
    c = at_level(ERASURES_LEVEL)
    before = c.partition("emails")
    begin(c)
    ((log,),), after = [it.logs for it in c.image.erasures], c.partition("emails")
    assert (log.end, log.leader_epoch) == (7, before.leader_epoch)
    assert (after.leader, after.leader_epoch) == (before.leader, before.leader_epoch + 1)
    assert from_snapshot(to_snapshot(c.image)) == c.image
    assert c.refused(beginning("other")).code == ErrorCode.UNKNOWN_TOPIC


def test_a_confirmation_counts_once_and_only_a_finished_erasure_expires():
    c = at_level(ERASURES_LEVEL)
    finished, unfinished = begin(c), begin(c)
    for _ in range(2):
        c.must(ConfirmErasure(finished, 1, (5,), 100))
    first = c.image.erasures[0]
    assert (first.waiting, first.records, first.rewritten_bytes) == ((), (5,), 100)
    c.must(SetAgreedTime(c.image.agreed_at_ms + 10**9 + KEPT_MS))
    assert [it.number for it in c.image.erasures] == [unfinished]


def test_finished_erasures_give_way_to_new_ones():
    c = at_level(ERASURES_LEVEL)
    numbers = [begin(c, KEYS_MAX)]
    for _ in range(6):
        numbers.append(begin(c, KEYS_MAX))
        c.must(ConfirmErasure(numbers[-1], 1))
    assert [it.number for it in c.image.erasures] == [numbers[0], *numbers[-3:]]
