"""Jobs in a chaos run: sent over HTTP, worked on by the workers of a queue, and read by a consumer group.

Each client writes what it did to a file of its own, a JSON object a line. `judge` puts them together: every
job that was acknowledged is done and read, and none is begun again after its outcome was durable.
"""

from __future__ import annotations

import asyncio
import json
import time
import urllib.error
import urllib.request
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from millpond.client import Client
from millpond.errors import MillpondError

if TYPE_CHECKING:
    from tests.chaos.worker import Worker

TOPIC: Final = "chaos-jobs"
PARTITIONS: Final = 6
WORKERS_GROUP: Final = "workers"
READERS_GROUP: Final = "readers"
PAUSE_SECONDS: Final = 0.1
"""Between two jobs of one sender."""
WORK_SECONDS: Final = 0.05
"""What a job takes, on average."""
FAILURES: Final = 0.05
"""The share of attempts that fail on purpose."""
RETRIES: Final = [0.2] * 50
AGAIN_SECONDS: Final = 0.2
ANSWER_SECONDS: Final = 10.0
LAST_SECONDS: Final = 60.0
"""For the last job of a sender to be acknowledged when the run ends."""


def note(worker: Worker, what: str, value: str) -> None:
    """Written at once, because this process may be killed."""
    worker.jobs.write(json.dumps([time.monotonic(), worker.name, what, value]) + "\n")


async def order(worker: Worker, _client: Client) -> None:
    """Send jobs through the gateway, each until it is acknowledged. Repeating one writes it once."""
    number = 0
    while not worker.stopping.is_set():
        value = f"{worker.name}.{number}"
        number += 1
        give_up_at = float("inf")
        while not await asyncio.to_thread(_post, worker.gateway, value):
            worker.counts["errors"] += 1
            if worker.stopping.is_set():
                give_up_at = min(give_up_at, time.monotonic() + LAST_SECONDS)
                if time.monotonic() > give_up_at:
                    return
            await asyncio.sleep(AGAIN_SECONDS)
        note(worker, "sent", value)
        worker.counts["jobs"] += 1
        await asyncio.sleep(worker.random.uniform(0.5, 1.5) * PAUSE_SECONDS)


def _post(gateway: str, value: str) -> bool:
    """Whether it was acknowledged."""
    request = urllib.request.Request(
        f"http://{gateway}/v1/topics/{TOPIC}/messages",
        json.dumps({"value": value}).encode(),
        {"Content-Type": "application/json", "Idempotency-Key": value},
    )
    try:
        with urllib.request.urlopen(request, timeout=ANSWER_SECONDS) as answer:
            return bool(answer.status == 200)
    except (urllib.error.URLError, OSError, TimeoutError):
        return False


async def work(worker: Worker, client: Client) -> None:
    """Work on jobs. Some attempts fail."""

    async def handle(message: Any) -> None:
        value = message.value.decode()
        note(worker, "began", value)
        await asyncio.sleep(worker.random.expovariate(1 / WORK_SECONDS))
        if worker.random.random() < FAILURES:
            raise RuntimeError("on purpose")
        note(worker, "acked", value)
        await message.ack()  # raises LeaseLost: then another worker has it
        note(worker, "done", value)
        worker.counts["read"] += 1

    async with client.worker(TOPIC, group=WORKERS_GROUP, concurrency=8, retries=RETRIES) as jobs:
        running = asyncio.create_task(jobs.run(handle))
        await worker.stopping.wait()
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)


async def member(worker: Worker, client: Client) -> None:
    """Read jobs as a member of a consumer group."""
    async with client.consumer(TOPIC, group=READERS_GROUP) as consumer:
        while not worker.stopping.is_set():
            try:
                records = await consumer.poll(timeout=0.5)
            except MillpondError:  # nobody to be reached for long: this consumer goes on when there is
                worker.counts["errors"] += 1
                await asyncio.sleep(AGAIN_SECONDS)
                continue
            for record in records:
                note(worker, "read", (record.value or b"").decode())
            worker.counts["read"] += len(records)


@dataclass(frozen=True, kw_only=True)
class Jobs:
    """What became of the jobs: how many were acknowledged, and what is wrong, in words."""

    sent: int
    attempts: int
    anomalies: list[str]

    @property
    def is_done(self) -> bool:
        """Whether nothing is missing any more."""
        return not any(each.startswith("job-not-") for each in self.anomalies)


WHATS: Final = ("sent", "began", "acked", "done", "read", "crashed")


def judge(events: Iterable[tuple[float, str, str, str]]) -> Jobs:
    """Judge what became of each job, by the events of all clients.

    An event has its time, who did it, what, and the job.
    """
    times: dict[str, dict[str, list[float]]] = {what: {} for what in WHATS}
    last_acked: dict[str, str] = {}
    for at, name, what, value in events:
        times[what].setdefault(value, []).append(at)
        if what == "acked":
            last_acked[value] = name
    # Whoever is killed while it waits for the answer cannot note that the outcome is durable.
    maybe_done = {value for value, name in last_acked.items() if name in times["crashed"]}
    anomalies = [
        f"job-not-{what} {value}, which was acknowledged"
        for what in ("done", "read")
        for value in times["sent"]
        if value not in times[what] and not (what == "done" and value in maybe_done)
    ]
    anomalies += [
        f"job-again {value}: begun {began - min(done):.3f} s after its outcome was durable"
        for value, done in times["done"].items()
        for began in times["began"][value]
        if began > min(done)
    ]
    attempts = Counter({value: len(found) for value, found in times["began"].items()}).total()
    return Jobs(sent=len(times["sent"]), attempts=attempts, anomalies=anomalies)


def judged(directory: Path) -> Jobs:
    """The verdict on the files of a run. The last line of a process that was killed may be torn."""
    lines = [line for path in directory.glob("*.jobs") for line in path.read_text().splitlines(keepends=True)]
    return judge(tuple(json.loads(line)) for line in lines if line.endswith("\n"))
