"""Passes the records of a commit to the producer.

`enqueue_record` is for the buffered changes that a commit writes.
"""

from __future__ import annotations

from typing import Any

from millpond._core.backoff import Deadline
from millpond._transport.producer.topic import BoundTopic
from millpond.wire.errors import (
    BufferFull,
)


async def enqueue_record(
    topic: BoundTopic[Any, Any], deadline: Deadline, *, value: Any, **record: Any
) -> None:
    """Enqueue a record, waiting for room until the deadline. Raises BufferFull after that.

    This takes the lock that the threads of a synchronous producer also take.
    """
    await topic.learn(deadline)
    while True:
        try:
            with topic.pipeline.lock:
                topic.send_nowait(value, **record)
        except BufferFull:
            if not await topic.pipeline.wait_for_room(None, deadline):
                raise
        else:
            return
