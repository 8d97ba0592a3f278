"""What a moment keeps of deleted topics, and which copies begin anew (rule M3)."""

from __future__ import annotations

import hashlib

from millpond._core.backup.snapshot import GroupPosition, PartitionCopy, Piece, Snapshot, TopicCopy
from millpond._core.mirror import copies
from millpond._core.mirror.head import Head
from millpond.wire.companions import companion_id

APPLIED = PartitionCopy(end=5, pieces=(copies.applied_piece(0, 5, 0),))


def id_of(name):
    owner, _, _ = name.rpartition(".")
    own = hashlib.sha256(name.encode()).digest()[:16]
    return (companion_id(own, bytes.fromhex(id_of(owner))) if owner else own).hex()


def complete(head, at_ms, *names, copy=APPLIED, groups=None):
    topics = {name: TopicCopy(id=id_of(name), request={}, partitions=(copy,)) for name in names}
    snapshot = Snapshot(id="", created_ms=0, cluster="", topics=topics, groups=groups or {})
    head.complete = copies.moment_of(head, snapshot, at_ms, {name: [5] for name in names})
    return head.complete


def test_a_deleted_topic_stays_for_a_day_from_when_it_was_missed():
    head = Head(source="")
    complete(head, 0, "t")
    month_ms = 30 * copies.DELETED_MS
    assert complete(head, month_ms).deleted_ms == {"t": month_ms}
    assert complete(head, month_ms + copies.DELETED_MS - 1).deleted_ms == {"t": month_ms}
    assert complete(head, month_ms + copies.DELETED_MS).snapshot.topics == {}


def test_a_deleted_topic_keeps_no_staged_record():
    """Nothing behind that could be trimmed, and later moments do not know its transactions."""
    head = Head(source="")
    staged = Piece(f"{copies.STAGED}3", 0, 100, 0, 5, 9)
    copy = PartitionCopy(end=9, pieces=(*APPLIED.pieces, staged))
    complete(head, 0, "t", copy=copy, groups={"g": (GroupPosition("t", 0, 7),)})
    assert copies.first_staged_offset(head) == 3
    snapshot = complete(head, 1).snapshot
    assert copies.first_staged_offset(head) is None
    assert snapshot.topics["t"].partitions == (APPLIED,)
    assert snapshot.groups == {"g": (GroupPosition("t", 0, 5),)}


def test_a_topic_begins_anew_with_its_family_and_loses_its_deleted_companions():
    head = Head(source="")
    complete(head, 0, "t", "t.dlq", "t.high", "other")
    names = ["t", "t.dlq", "other"]
    ids = {name: id_of(name) for name in names}
    copies.begin_anew(head, "t.dlq", ids)
    assert list(copies.earlier_copies(head)) == [id_of("t.high"), id_of("other")]
    assert copies.direct_topics(head, ids | {name: id_of(name) for name in ("t.low", "new")}) == ["new"]
    assert list(complete(head, 1, *names).snapshot.topics) == names
