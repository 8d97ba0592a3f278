"""Cancels the scheduled messages of keys that are to be erased (rule E1)."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Collection, Container
from typing import Final

from millpond_broker.core.schedules.machine import Remove
from millpond_broker.core.schedules.messages import Message
from millpond_broker.schedules.log import ScheduledLog

PRODUCING_SECONDS: Final = 0.2
"""The pause for messages that are being produced."""


async def cancel_keys(
    log: ScheduledLog, topic_ids: Collection[bytes], keys: Container[bytes] | None, *, is_dry: bool
) -> Counter[bytes | None]:
    """Cancel the messages with these keys, or with any for None, and count them by key. Those that are being
    produced are in their topics when this returns. Raises as `MachineHost.ask`. The caller sets the deadline.
    """
    machine = log.messages
    end = machine.next_offset
    counts = Counter[bytes | None]()
    may_have_more = any(map(machine.targets_of, topic_ids))
    while may_have_more:
        may_have_more = False
        async for page in _pages(log):
            # The next run of a cron schedule has a new number.
            entries = [
                (it.key, machine.find_by_number(it.topic_id, it.due_ms, number))
                for number, it in page.items()
                if it.topic_id in topic_ids and (keys is None or it.key in keys) and (number < end or it.cron)
            ]
            pending = [entry for _, entry in entries if entry]
            counts.update(key for key, entry in entries if entry)
            if pending and not is_dry:
                records = log.records(entry.offset for entry in pending)
                await log.ask(Remove(pending, [len(records[entry.offset]) for entry in pending]))
            may_have_more |= len(pending) < len(entries) and not is_dry
        if may_have_more:
            await asyncio.sleep(PRODUCING_SECONDS)
    return counts


async def cancel_all(log: ScheduledLog) -> set[bytes]:
    """Cancel all messages, and return the ids of the topics that the log has had messages of."""
    topic_ids = {target.topic_id for target in log.messages.targets}
    await cancel_keys(log, topic_ids, None, is_dry=False)
    return topic_ids


async def _pages(log: ScheduledLog) -> AsyncIterator[dict[int, Message]]:
    offset: int | None = 0
    while offset is not None:
        page = await log.waiting(offset, None)
        yield page.messages
        offset = page.next_offset
        await asyncio.sleep(0)
