"""A process that writes to every partition of a topic at a steady rate, and writes down what was
acknowledged.

    python -m bench.writer BOOTSTRAP TOPIC ACKNOWLEDGED PARTITIONS RECORDS INTERVAL

So many records go to each partition every INTERVAL seconds, until standard input ends. Each that was
acknowledged becomes a row [partition, offset, value] of the evidence file ACKNOWLEDGED.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import millpond
from millpond.producer import Delivery

sys.path.append(
    str(Path(__file__).parents[1] / "deploy" / "demo")
)  # its evidence files, and its group of processes

from evidence import EvidenceFile
from read import until_input_ends

VALUE_BYTES = 100


@asynccontextmanager
async def writing(
    bootstrap: str, topic: str, acknowledged: Path, *, partitions: int, records: int = 1, interval: float
) -> AsyncIterator[None]:
    """The process writes until the block ends, and has ended then."""
    arguments = (bootstrap, topic, acknowledged, partitions, records, interval)
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "bench.writer", *map(str, arguments), stdin=asyncio.subprocess.PIPE
    )
    assert process.stdin is not None
    try:
        yield
    finally:
        process.stdin.close()
        if await process.wait():
            raise RuntimeError(f"the writer ended with {process.returncode}")


async def write(
    bootstrap: str, topic: str, evidence: EvidenceFile, *, partitions: int, records: int, interval: float
) -> None:
    """Write until cancelled, and then wait for what is on its way."""
    noting: set[asyncio.Task[None]] = set()

    async def note(sent: Sequence[tuple[str, Delivery]]) -> None:
        acks = [(await delivery, value) for value, delivery in sent]
        evidence.write([[ack.partition, ack.offset, value] for ack, value in acks])

    async with millpond.connect(bootstrap) as client, client.producer() as producer:
        number, due = 0, time.monotonic()
        sent: list[tuple[str, Delivery]] = []
        try:
            while True:
                for _ in range(records):
                    for partition in range(partitions):
                        value = f"{partition}/{number} ".ljust(VALUE_BYTES, "x")
                        sent.append(
                            (value, await producer.enqueue(topic, value.encode(), partition=partition))
                        )
                    number += 1
                task = asyncio.create_task(note(sent))
                noting.add(task)
                task.add_done_callback(noting.discard)
                sent = []
                due = max(time.monotonic(), due + interval)
                await asyncio.sleep(due - time.monotonic())
        finally:
            await asyncio.gather(note(sent), *noting)


async def main(bootstrap: str, topic: str, path: str, *numbers: str) -> None:
    """The process."""
    partitions, records, interval = numbers
    with EvidenceFile(Path(path)) as evidence:
        work = write(
            bootstrap,
            topic,
            evidence,
            partitions=int(partitions),
            records=int(records),
            interval=float(interval),
        )
        await until_input_ends(asyncio.create_task(work))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
