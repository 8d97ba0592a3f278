"""One of the processes that read a topic together, as a consumer group.

    read.py BOOTSTRAP TOPIC NAME PROCESSED SESSION

Each batch that it has processed becomes a row [name, partition, first offset, next offset, checksum of the
values, seconds of the monotonic clock] of the evidence file PROCESSED. Only then does it ask for the next
batch, and only then may the group commit. It reads until its standard input ends, then commits, and leaves
the group. If it is killed, the others take over its partitions after SESSION seconds.
"""

from __future__ import annotations

import asyncio
import os
import sys
import threading
import time
from pathlib import Path
from typing import Final
from zlib import crc32

import millpond
from evidence import EvidenceFile

GROUP: Final = "readers"


async def main(bootstrap: str, topic: str, name: str, processed: Path, session_seconds: float) -> None:
    """Read the partitions that the group assigns, until cancelled."""
    with EvidenceFile(processed) as evidence:
        async with (
            millpond.connect(bootstrap, client_id=name) as client,
            client.consumer(topic, group=GROUP, session_timeout=session_seconds) as consumer,
        ):
            async for batch in consumer.batches():
                checksum = crc32(b"".join(value or b"" for value in batch.values))
                span = (batch.partition, batch.offsets[0], batch.offsets[-1] + 1)
                evidence.write([[name, *span, checksum, time.monotonic()]])


async def until_input_ends(work: asyncio.Task[None]) -> None:
    """Wait for the work, which is cancelled once standard input ends: whoever started this process ends it
    so, also by its own end.
    """
    loop = asyncio.get_running_loop()

    def wait() -> None:
        os.read(sys.stdin.fileno(), 1)
        loop.call_soon_threadsafe(work.cancel)

    threading.Thread(target=wait, daemon=True).start()
    await asyncio.wait((work,))
    if not work.cancelled():
        work.result()


async def run(bootstrap: str, topic: str, name: str, processed: str, session: str) -> None:
    """Be a member of the group while standard input is open."""
    await until_input_ends(asyncio.create_task(main(bootstrap, topic, name, Path(processed), float(session))))


if __name__ == "__main__":
    asyncio.run(run(*sys.argv[1:6]))
