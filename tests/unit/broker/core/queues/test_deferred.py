"""The compact form of waiting messages (rule Q17)."""

from __future__ import annotations

import random
import tracemalloc
from collections import Counter

import pytest

from millpond_broker.core.queues.deferred import page, store
from millpond_broker.core.queues.deferred.keys import KIND, ORDER, TURN, key_of_kind
from millpond_broker.core.queues.deferred.page import Note
from millpond_broker.core.queues.deferred.store import DeferredMessages, Row


def reloaded(deferred):
    made = DeferredMessages()
    for piece in deferred.pieces():
        made.put(piece)
    return made


@pytest.mark.parametrize("seed", range(5))
def test_deferred_messages_their_index_and_their_copies_agree_with_a_dictionary(seed, monkeypatch):
    for module, name, value in (
        (store, "PAGE_OFFSETS", 16),
        (store, "PIECE_BYTES", 50),
        (page, "BLOCK_NOTES", 2),
    ):
        monkeypatch.setattr(module, name, value)
    draw, deferred, model, copies = random.Random(seed), DeferredMessages(), {}, []
    keys = [key_of_kind(kind, draw.getrandbits(bits)) for kind in (ORDER, TURN) for bits in (8, 9, 64, 64)]
    for step in range(400):
        start = draw.randrange(100)
        end = start + draw.choice([1, 1, 1, 3, 20])
        if draw.random() < 0.4:
            deferred.discard(start, end)
            model = {offset: row for offset, row in model.items() if not start <= offset < end}
        for part in list(deferred.missing(start, end)) if draw.random() < 0.6 else ():
            note = Note(8, True, draw.randrange(3), 0, f"é\n\ud800 {draw.randrange(9)}", limit=(1 << 63, 2))
            fields = draw.randrange(1 << 41), draw.choice(keys), note
            deferred.add(*part, *fields)
            model |= {offset: Row(offset, *fields) for offset in range(*part)}
        rows, key = sorted(model.values()), draw.choice(keys)
        assert ([*deferred.rows()], deferred.count) == (rows, len(rows))
        assert [*deferred.rows_of(key)] == [row for row in rows if row.key == key]
        if same := sorted({row.key for row in rows if row.key & KIND == key & KIND}):
            assert deferred.index.after(key) == next((each for each in same if each > key), same[0])
        assert (deferred.count_keys(key & KIND), key in deferred.index) == (len(same), key in same)
        if step % 40 == 0:
            copies.append((deferred.copy(), rows))
            deferred = reloaded(deferred) if step % 80 else deferred
    assert all([*each.rows()] == rows for each, rows in copies)
    reasons = Counter(row.note.reason for row in model.values() if row.note.failures)
    assert sum(deferred.reasons_by_page(), Counter()) == reasons


def test_a_message_with_its_own_long_reason_takes_a_few_dozen_bytes():
    deferred, count = DeferredMessages(), store.PAGE_OFFSETS
    tracemalloc.start()
    for offset in range(count):
        reason = (
            f"ConnectionError: https://billing.example/orders/{offset} does not answer. " + "Sorry. " * 20
        )
        deferred.add(offset, offset + 1, offset, 0, Note(0, True, 1, 0, reason))
    size_bytes, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert size_bytes < 45 * count
    assert "orders/77 " in next(deferred.rows(77)).note.reason
