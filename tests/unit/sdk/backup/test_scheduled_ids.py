"""A restore keeps the ids that brokers have generated, and gives none to two messages."""

from __future__ import annotations

from millpond._transport.backup.calls import page_of
from millpond._transport.backup.restoring import waiting
from millpond.v1.backup_pb2 import WaitingMessage
from millpond.v1.schedules_pb2 import MessageToSchedule

DUE_MS = 1_800_000_000_000


def test_a_message_does_not_take_the_id_that_another_has_from_an_earlier_cluster():
    given = {3: {"generated_id": f"2-5-{DUE_MS}"}, 5: {}, 6: {}}
    page = page_of(
        WaitingMessage(number=number, message=MessageToSchedule(topic_id=b"old", at_ms=DUE_MS, **fields))
        for number, fields in given.items()
    )
    found = waiting([(2, page)], {b"old": b"new"}, {b"old": "t"})
    assert [each.generated_id for each in found[2]] == [f"2-5-{DUE_MS}", "", f"2-6-{DUE_MS}"]
