"""Decides whether a purge or a redrive concerns jobs of tasks, and then has `_job_order` check it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping
from datetime import datetime
from typing import TYPE_CHECKING, Literal, NamedTuple

from millpond._core.admin.found_records import Stored
from millpond._core.admin.scans import Scan
from millpond.wire.jobs import is_queue_of_app
from millpond.wire.records.record import TopicPartition

if TYPE_CHECKING:
    from millpond.admin.queue_contents._search import QueueMessage, State
    from millpond.lazy_table import LazyTable


class Chosen(NamedTuple):
    """The filters of a purge or a redrive. Without a `state`, they choose all but the dead letters."""

    state: State | None = None
    since: int | datetime | None = None
    reason: str | None = None
    keys: Collection[bytes] | None = None
    id: str | None = None
    before: Mapping[TopicPartition, int] | None = None


class JobReader(NamedTuple):
    """Reads an app's queues, and opens its state topic."""

    scan_queue: Callable[..., Awaitable[Scan[QueueMessage]]]
    table: Callable[[str], LazyTable[bytes, bytes]]


async def check_job_order(
    reader: JobReader | None,
    topic: str,
    group: str,
    action: Literal["purge", "redrive"],
    chosen: Chosen | list[Stored],
) -> None:
    """Raise InvalidRequest if changing these messages would break an order. The admin clients that tasks use
    themselves have no `reader`.
    """
    purges_letters = action == "purge" and isinstance(chosen, Chosen) and chosen.state == "dead"
    if reader is None or group != topic or not is_queue_of_app(topic) or purges_letters:
        return
    from millpond.admin.queue_contents._job_order import check  # noqa: PLC0415 - much to load, and other queues do not need it

    await check(reader, topic, action, chosen)
