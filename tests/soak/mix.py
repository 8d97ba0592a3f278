"""Everything that clients do, side by side and at a steady pace, for as long as it is wanted.

`make soak` runs it for an hour and looks at memory; `python -m tests.soak.dashboards` looks at the metrics.
"""

from __future__ import annotations

import asyncio
import json
import random
import urllib.request
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

import millpond
from millpond.client import Client
from millpond.errors import MillpondError
from millpond.producer import Producer
from millpond.serde import JsonSchema
from millpond.tasks import App
from tests.soak import protocols
from tests.soak.tasks import rounds_of

EVENTS: Final = "soak-events"
JOBS: Final = "soak-jobs"
PRICES: Final = "soak-prices"
STATE: Final = "soak-state"
ORDERS: Final = "soak-orders"
ORDER: Final = {"type": "object", "properties": {"cents": {"type": "integer"}}, "required": ["cents"]}
GROUP: Final = "readers"
WORKERS: Final = "workers"
SMALL: Final = {"retention_bytes": 4 << 20, "segment_bytes": 1 << 20}
"""Of topics, so that retention deletes while the run lasts."""
RETRIES: Final = [0.5, 1.0]
KEYS: Final = 500
ANSWER_SECONDS: Final = 30.0
ERRORS: Final = (MillpondError, OSError, TimeoutError, *protocols.ERRORS)


class Mix:
    """A steady load of everything that clients do.

    `counts` says what was done, and `errors` what went wrong.
    """

    def __init__(self, bootstrap: str, gateway: Mapping[str, str], pace: float = 1.0) -> None:
        """`gateway` has an address for each protocol that is to be used, at least for `http`. A `pace` of 1.0
        keeps a small machine half busy.
        """
        self._bootstrap = bootstrap
        self._gateway = gateway
        self._pace = pace
        self._random = random.Random(7)
        self._stopping = asyncio.Event()
        self.counts: Counter[str] = Counter()
        self.errors: Counter[str] = Counter()

    def stop(self) -> None:
        """End what `run` does."""
        self._stopping.set()

    async def run(self) -> None:
        """Until `stop`, and until every message has been worked on."""
        app = App("soak", bootstrap=self._bootstrap)
        rounds = rounds_of(app)
        async with millpond.connect(self._bootstrap, client_id="soak") as client, app.running():
            await self._create_topics(client)
            worker = await client.worker(JOBS, group=WORKERS, concurrency=10, retries=RETRIES)
            answering = await client.worker(PRICES, group=WORKERS, concurrency=2)
            producer = await client.producer(compression="zstd")
            orders = JsonSchema(client, ORDER, register=True)
            await orders.prepare(ORDERS)
            billing = await client.producer(transactional_id="soak", value_serializer=orders)
            running = [
                asyncio.create_task(worker.run(self._handle)),
                asyncio.create_task(answering.run(lambda message: message.value)),
            ]
            jobs: dict[str, tuple[float, Callable[[], Awaitable[Any]]]] = {
                "batches": (0.2, lambda: producer.send_many(EVENTS, *self._columns())),
                "records": (0.05, lambda: producer.send(EVENTS, b"x" * 200, key=self._key())),
                "jobs": (0.03, lambda: producer.send(JOBS, b"x" * 50, key=b"job")),
                "urgent": (0.5, lambda: producer.send(JOBS, b"", priority="high", ttl=60.0)),
                "schedules": (0.3, lambda: producer.schedule(JOBS, b"", delay=2.0)),
                "requests": (0.5, lambda: producer.request(PRICES, b"7")),
                "updates": (0.1, lambda: producer.send(STATE, b"v", key=self._key())),
                "transactions": (0.5, lambda: self._bill(billing)),
                "posts": (0.2, lambda: asyncio.to_thread(self._post)),
                "clients": (5.0, self._come_and_go),
                "questions": (3.0, lambda: self._ask(client)),
                **{name: (1.0, each) for name, each in rounds.items()},
            }
            members = {
                "reading for a while": lambda: self._read(client, 20.0),
                "reading": lambda: self._read(client, 1e9),
                "table": lambda: self._follow(client),
                **self._other_protocols(),
            }
            async with asyncio.TaskGroup() as tasks:
                for name, (seconds, do) in jobs.items():
                    tasks.create_task(self._every(seconds / self._pace, name, do))
                for name, member in members.items():
                    tasks.create_task(self._again(name, member))
            await worker.close()
            await answering.close()
            await asyncio.gather(*running, return_exceptions=True)
            await producer.close()
            await billing.close()

    async def _create_topics(self, client: Client) -> None:
        for name in (EVENTS, JOBS, PRICES):
            await client.admin.create_topic(name, partitions=6, config=SMALL, exist_ok=True)
        await client.admin.create_topic(ORDERS, config={**SMALL, "schema": "required"}, exist_ok=True)
        compact = {"cleanup_policy": "compact", "segment_bytes": 1 << 20}
        await client.admin.create_topic(STATE, partitions=2, config=compact, exist_ok=True)

    async def _again(self, name: str, do: Callable[[], Awaitable[Any]]) -> None:
        """Until the end: what fails is noted, and begins anew."""
        while not self._stopping.is_set():
            try:
                await do()
            except ERRORS as error:
                self._note_error(name, error)
                await self._pause(1.0)

    async def _every(self, seconds: float, name: str, do: Callable[[], Awaitable[Any]]) -> None:
        while not await self._pause(self._random.uniform(0.5, 1.5) * seconds):
            try:
                await do()
            except ERRORS as error:
                self._note_error(name, error)
            else:
                self.counts[name] += 1

    def _note_error(self, name: str, error: BaseException) -> None:
        """Count an error, and print the first of its kind."""
        kind = f"{name}: {type(error).__name__}"
        self.errors[kind] += 1
        if self.errors[kind] == 1:
            print(f"         the first error of {kind}: {error}", flush=True)

    async def _pause(self, seconds: float) -> bool:
        """Whether it is to end meanwhile."""
        try:
            async with asyncio.timeout(seconds):
                return await self._stopping.wait()
        except TimeoutError:
            return False

    # --- what is done -----------------------------------------------------------------------------------

    def _key(self) -> bytes:
        return b"k%d" % self._random.randrange(KEYS)

    def _columns(self) -> tuple[list[bytes]]:
        return ([self._random.randbytes(20).hex().encode() for _ in range(100)],)

    async def _bill(self, producer: Producer[Any, Any]) -> None:
        """A transaction whose records the leader checks against their schema."""
        async with producer.transaction():
            for cents in (250, -250):
                await producer.enqueue(ORDERS, {"cents": cents})

    def _other_protocols(self) -> dict[str, Callable[[], Awaitable[Any]]]:
        addresses, pause = self._gateway, 0.2 / self._pace
        clients: dict[str, Callable[[], Awaitable[Any]]] = {
            "mqtt": lambda: protocols.mqtt_device(addresses["mqtt"], pause, self.counts),
            "kafka": lambda: protocols.kafka_program(addresses["kafka"], EVENTS, pause, self.counts),
        }
        return {name: each for name, each in clients.items() if name in addresses}

    async def _handle(self, message: Any) -> None:
        self.counts["handled"] += 1
        drawn = self._random.random()
        if drawn < 0.02:
            message.nack(reason="on purpose")  # raising would be the same, with a traceback in the log
        elif drawn < 0.022:
            message.reject("no such customer")

    async def _read(self, client: Client, stay_seconds: float) -> None:
        """A member of a consumer group, which leaves now and then."""
        while not self._stopping.is_set():
            async with client.consumer(EVENTS, group=GROUP, on_gap="warn") as consumer:
                leave_at = asyncio.get_running_loop().time() + stay_seconds
                while not self._stopping.is_set() and asyncio.get_running_loop().time() < leave_at:
                    self.counts["read"] += len(await consumer.poll(timeout=0.5))

    async def _follow(self, client: Client) -> None:
        async with client.table(STATE) as table:
            await self._stopping.wait()
            self.counts["keys"] = len(table)

    def _post(self) -> None:
        body = json.dumps({"topic": EVENTS, "value": "over HTTP"}).encode()
        headers = {"Content-Type": "application/json"}
        request = urllib.request.Request(f"http://{self._gateway['http']}/produce", body, headers)
        with urllib.request.urlopen(request, timeout=ANSWER_SECONDS) as answer:
            answer.read()

    async def _come_and_go(self) -> None:
        """A program that runs once."""
        async with millpond.connect(self._bootstrap) as client, client.producer() as producer:
            await producer.send(EVENTS, b"once")

    async def _ask(self, client: Client) -> None:
        """What administrators ask."""
        admin = client.admin
        await admin.status()
        await admin.describe_group(GROUP)
        await admin.describe_queue(JOBS, WORKERS)
        await admin.trace(JOBS, key="job")
        await admin.purge(JOBS, WORKERS, state="dead")
