"""Finds positions in the topic of an exchange, so that a new consumer can continue where an old one was.

A position has a leader epoch, because a log that loses records gives their offsets to new ones (rule 3).
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from millpond._core.consumer.member import Position as Position  # noqa: PLC0414 - for this package
from millpond._transport.admin.offsets import OffsetAnswer, OffsetQuestion, list_offsets
from millpond.wire.records.record import TopicPartition

if TYPE_CHECKING:
    from millpond._transport.connection.connection import Connection
    from millpond.celery.session import CelerySession
    from millpond.sync.consumer import Consumer


def at_end(session: CelerySession, topic: str) -> Position:
    """Return the position of a topic's next record. Raises UnknownTopic."""
    answer = _ask(session, topic, Position(0))
    return Position(answer.high_watermark, answer.epoch_for(answer.high_watermark))


def resumed(session: CelerySession, topic: str, position: Position) -> Position:
    """Return where a reader continues: at `position`, or earlier if the log has lost records before it."""
    if position.leader_epoch is None:
        return position
    answer = _ask(session, topic, position)
    if answer.diverged_at is None:
        return position
    return Position(answer.diverged_at, answer.epoch_for(answer.diverged_at))


def reached(consumer: Consumer[Any, Any], topic: str, before: Position) -> Position:
    """Return a consumer's current position. If it knows no leader epoch, that of `before` is kept."""
    epoch = consumer._inner._position_epoch(TopicPartition(topic, 0))  # noqa: SLF001 - applications need none
    return Position(consumer.position(topic, 0), before.leader_epoch if epoch is None else epoch)


def _ask(session: CelerySession, topic: str, position: Position) -> OffsetAnswer:
    admin = session.client.admin
    asking = partial(_ask_leader, admin._inner._connection, topic, position)  # noqa: SLF001 - as above
    return admin._thread.run(asking)  # noqa: SLF001 - as above


async def _ask_leader(connection: Connection, topic: str, position: Position) -> OffsetAnswer:
    deadline = connection.deadline(None)
    question = OffsetQuestion(await connection.topic(topic, deadline), 0)
    if position.leader_epoch is not None:
        question = question._replace(next_offset=position.next_offset, leader_epoch=position.leader_epoch)
    answers = await list_offsets(connection, [question], deadline)
    return answers[TopicPartition(topic, 0)]
