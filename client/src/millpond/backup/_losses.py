"""Finds out whether logs have lost records that a snapshot's positions refer to (rules 3 and 25).

A `Mark` is an offset with its leader epoch, by which the leader can tell where its log has diverged since.
`_moment` and `writing` check their marks here.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import partial

from millpond._transport.admin.ends import Logs
from millpond._transport.admin.offsets import OffsetQuestion, list_offsets
from millpond._transport.backup.calls import Mark
from millpond._transport.connection.connection import Connection
from millpond.backup._scope import Scope
from millpond.wire.records.record import TopicPartition


def marks_of(logs: Logs) -> Iterator[Mark]:
    """Yield a mark for the high watermark of each of these logs."""
    for key, log in logs.items():
        if (epoch := log.epoch_for(log.high_watermark)) is not None:
            yield Mark(key, log.high_watermark, epoch)


async def find_losses(connection: Connection, scope: Scope, marks: Iterable[Mark]) -> dict[Mark, int]:
    """Return the marks before which their logs have lost records, each with the offset at which the loss
    begins. Partitions that are not readable are left out. Raises as `list_offsets`.
    """
    by_epoch: dict[TopicPartition, dict[int, list[Mark]]] = {}
    for mark in marks:
        by_epoch.setdefault(mark.key, {}).setdefault(mark.leader_epoch, []).append(mark)
    found: dict[Mark, int] = {}
    while by_epoch:  # a request asks about one epoch of each partition
        asked = {key: epochs.popitem()[1] for key, epochs in by_epoch.items()}
        by_epoch = {key: epochs for key, epochs in by_epoch.items() if epochs}
        latest = {key: max(some) for key, some in asked.items()}
        answers = await scope.ask_readable(partial(_ask, connection, latest))
        for key, answer in answers.items():
            if (start := answer.diverged_at) is not None:
                found |= {mark: start for mark in asked[key] if mark.offset > start}
    return found


async def _ask(
    connection: Connection, marks: dict[TopicPartition, Mark], readable: Sequence[OffsetQuestion]
) -> Logs:
    questions = []
    for each in readable:
        mark = marks.get(TopicPartition(each.topic.name, each.partition))
        if mark is not None:
            questions.append(
                each._replace(next_offset=mark.offset, leader_epoch=mark.leader_epoch, uncommitted=True)
            )
    return await list_offsets(connection, questions, connection.deadline(None))
