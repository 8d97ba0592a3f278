"""The judge of the demo's second act: a fresh process that believes nothing but the cluster and the evidence
file.

    verify_jobs.py BOOTSTRAP DONE

Each job must either be done, with the right checksum, or be one dead letter with a reason; those that cannot
be done must be there. A job may be done again only if its worker died. Prints one JSON object; exits 1 unless
all of it holds.
"""

from __future__ import annotations

import asyncio
import json
import sys
from collections import Counter
from pathlib import Path

import millpond
from evidence import rows
from jobs import TOPIC, Kind, checksum, jobs


async def dead_letters(bootstrap: str) -> list[tuple[int, str]]:
    """The number of each job that died, and the reason."""
    async with (
        millpond.connect(bootstrap) as client,
        client.consumer(f"{TOPIC}.dlq", stop="end") as consumer,
    ):
        return [
            (json.loads(record.value or b"")[0], record.headers["millpond-dead-reason"].decode())
            async for record in consumer
        ]


async def main(bootstrap: str, done: Path) -> int:
    """0 if each job was done or has died."""
    expected = {job.number: job for job in jobs()}
    times = Counter(number for _, number, _ in rows(done))
    wrong = sum(found != checksum(expected[number].file) for _, number, found in rows(done))
    letters = await dead_letters(bootstrap)
    dead = dict(letters)
    hopeless = {number for number, job in expected.items() if job.kind in (Kind.HOPELESS, Kind.DEADLY)}
    found = {
        "jobs": len(expected),
        "done": len(times),
        "done_again": times.total() - len(times),
        "dead": len(dead),
        "reasons": Counter(dead.values()),
        "missing": len(expected.keys() - times.keys() - dead.keys()),
        "wrong": wrong,
        "dead_twice": len(letters) - len(dead),
        "done_and_dead": len(times.keys() & dead.keys()),
        "not_dead": len(hopeless - dead.keys()),
        "without_reason": sum(not reason for reason in dead.values()),
    }
    print(json.dumps(found))
    faults = ("missing", "wrong", "dead_twice", "done_and_dead", "not_dead", "without_reason")
    return 1 if any(map(found.get, faults)) else 0


if __name__ == "__main__":
    sys.exit(asyncio.run(main(sys.argv[1], Path(sys.argv[2]))))
