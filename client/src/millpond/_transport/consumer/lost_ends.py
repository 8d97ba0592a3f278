"""Notices that a log has lost records before a reader's end, for which it would wait for ever (rule 3).

`FetchStreams.watch_ends` runs this for consumers with `stop`, and for tables while they load.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from millpond._core.consumer.cursor import Cursor
from millpond._core.consumer.fetcher import Fetcher
from millpond._transport.admin.offsets import OffsetQuestion, ask_leaders
from millpond._transport.connection.connection import Connection
from millpond.wire.records.record import TopicPartition

CHECK_SECONDS: Final = 1.0
"""The time between two checks of the cursors, and the time that a leader has to answer."""

EndOf = Callable[[Cursor], int | None]
"""Returns the offset up to which a cursor is to be read, if any."""
OnLost = Callable[[Cursor, int], None]
"""Called with a cursor, and the offset at which its log ends now."""


async def watch_ends(connection: Connection, fetcher: Fetcher, end_of: EndOf, on_lost: OnLost) -> None:
    """Until cancelled, call `on_lost` with the new end of each log that ends before `end_of` its cursor.

    The high watermark from a subscription is only a hint, since it may come from a leader that was replaced.
    So the leader is asked, and confirms that it still leads before it answers (rule 49).
    """
    while True:
        await asyncio.sleep(CHECK_SECONDS)
        doubtful: dict[TopicPartition, Cursor] = {}
        questions = {}
        for key, cursor in fetcher.cursors.items():
            topic = connection.view.topics.get(key.topic)
            is_short = 0 <= cursor.high_watermark < (end_of(cursor) or 0)
            if not is_short:
                continue
            if topic is not None and topic.topic_id == cursor.topic_id:
                doubtful[key] = cursor
                questions[key] = OffsetQuestion(topic, key.partition, uncommitted=True)
        if not questions:
            continue
        ends = {key: end_of(cursor) for key, cursor in doubtful.items()}
        answers, _ = await ask_leaders(connection, questions, CHECK_SECONDS)
        for key, log in answers.items():
            end = end_of(doubtful[key])
            is_unchanged = end == ends[key]  # a later end may be newer than the answer
            if end is not None and is_unchanged and log.high_watermark < end:
                on_lost(doubtful[key], log.high_watermark)
