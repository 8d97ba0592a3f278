"""Decides whether a purge or a redrive concerns jobs of tasks, and then has `_job_order` check it."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from typing import TYPE_CHECKING, Literal

from millpond._core.admin.found_records import Stored
from millpond.wire.jobs import is_queue_of_app

if TYPE_CHECKING:
    from millpond.lazy_table import LazyTable


async def check_job_order(
    open_table: Callable[[str], LazyTable[bytes, bytes]] | None,
    topic: str,
    group: str,
    action: Literal["purge", "redrive"],
    records: AsyncIterator[list[Stored]] | list[Stored],
) -> None:
    """Raise InvalidRequest if changing these messages would break an order. Pages of records are read only if
    necessary. The admin clients that tasks use themselves have no `open_table`.
    """
    if open_table is None or group != topic or not is_queue_of_app(topic):
        return
    from millpond.admin.queue_contents._job_order import check  # noqa: PLC0415 - much to load, and other queues do not need it

    await check(open_table, topic, action, records)
