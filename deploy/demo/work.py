"""A worker of the demo: takes jobs of the queue until its standard input ends.

    work.py BOOTSTRAP NAME DONE

Each job that it has done becomes a row [name, number of the job, checksum] of the evidence file DONE, and is
acknowledged after that. One of the jobs kills it.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import signal
import sys
from pathlib import Path
from typing import Final

import millpond
from evidence import EvidenceFile
from jobs import GROUP, NO_SUCH_FILE, RETRIES_SECONDS, TOPIC, Job, Kind, checksum
from read import until_input_ends

CONCURRENCY: Final = 20
WAIT_SECONDS: Final = 0.1
"""Most jobs wait for something: a service, a disk."""


async def main(bootstrap: str, name: str, done: Path) -> None:
    """Do jobs until cancelled."""
    with EvidenceFile(done) as evidence:

        async def handle(message: millpond.Message[bytes, bytes]) -> None:
            job = Job(*json.loads(message.value))
            await asyncio.sleep(WAIT_SECONDS)
            if job.kind is Kind.DEADLY:
                os.kill(os.getpid(), signal.SIGKILL)
            elif job.kind is Kind.HOPELESS:
                message.reject(NO_SUCH_FILE)
            elif job.kind is Kind.FAILS_ONCE and message.attempt == 1:
                raise ConnectionError("the service is busy")
            else:
                evidence.write([[name, job.number, checksum(job.file)]])

        async with (
            millpond.connect(bootstrap, client_id=name) as client,
            client.worker(TOPIC, group=GROUP, concurrency=CONCURRENCY, retries=RETRIES_SECONDS) as worker,
        ):
            await worker.run(handle)


async def run(bootstrap: str, name: str, done: str) -> None:
    """Work while standard input is open."""
    await until_input_ends(asyncio.create_task(main(bootstrap, name, Path(done))))


if __name__ == "__main__":
    logging.getLogger("millpond").setLevel(logging.ERROR)  # that jobs fail is part of the demo
    asyncio.run(run(*sys.argv[1:4]))
