"""A program that copies a topic exactly once until it is killed. Arguments: bootstrap, source, target, and
the name of its group and its transactional id.
"""

from __future__ import annotations

import asyncio
import os
import sys
from contextlib import suppress

import millpond
from millpond.errors import MillpondError


async def copy(bootstrap: str, source: str, target: str, name: str) -> None:
    """Copy in small transactions, and begin again after whatever fails. It does not outlive its test."""
    parent = os.getppid()
    while os.getppid() == parent:
        with suppress(MillpondError):
            async with (
                millpond.connect(bootstrap) as client,
                client.producer(transactional_id=name) as producer,
                client.consumer(source, group=name, commit="manual", session_timeout=2.0) as consumer,
            ):
                while os.getppid() == parent:
                    records = await consumer.poll(max_records=20, timeout=1.0)
                    async with producer.transaction() as transaction:
                        await transaction.commit_offsets(consumer)
                        for record in records:
                            await producer.enqueue(target, record.value, partition=record.partition)


if __name__ == "__main__":
    asyncio.run(copy(*sys.argv[1:]))
