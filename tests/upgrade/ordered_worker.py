"""A worker of an ordered queue, for the code of any release: `ordered_worker.py BOOTSTRAP NAME JOURNAL`.

All workers append to one journal, whose lines are therefore in the order of the events. Each line is a JSON
array of the worker's name, the event, the key and the offset. The worker stops at the end of its input.
"""

from __future__ import annotations

import asyncio
import json
import sys
from pathlib import Path
from typing import Any

import millpond

TOPIC = "hooks"
GROUP = "senders"
FAILS_EVERY = 7
RETRY_SECONDS = 0.05
WORK_SECONDS = 0.002


async def main(bootstrap: str, name: str, journal: Path) -> None:
    def note(event: str, message: Any) -> None:
        with journal.open("a") as file:
            file.write(json.dumps([name, event, message.key.decode(), message.offset]) + "\n")

    async def handle(message: Any) -> None:
        note("begun", message)
        await asyncio.sleep(WORK_SECONDS)
        if message.offset % FAILS_EVERY == 0 and message.attempt == 1:
            note("failed", message)
            message.nack(RETRY_SECONDS)
        else:
            note("done", message)

    async with (
        millpond.connect(bootstrap, timeout=60.0) as client,
        client.worker(TOPIC, group=GROUP, order="key", concurrency=4) as worker,
    ):
        running = asyncio.create_task(worker.run(handle))
        await asyncio.to_thread(sys.stdin.read)
        await worker.close()
        await running


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], sys.argv[2], Path(sys.argv[3])))
