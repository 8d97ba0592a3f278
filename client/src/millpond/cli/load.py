"""Generates a steady load for `millpond bench load`, and judges the result."""

from __future__ import annotations

import asyncio
import time
import uuid
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from millpond.client import Client

PERCENTILES: Final = {"p50": 0.5, "p90": 0.9, "p99": 0.99, "p99.9": 0.999}
HANDLED_SECONDS_MAX: Final = 30.0
"""How long to wait for the last messages to be handled."""
RATE_SHARE_MIN: Final = 0.95
"""The fraction of the requested rate that has to be reached."""
WARM_UP_MESSAGES: Final = 20
CONCURRENCY: Final = 100
STAMP_BYTES: Final = 8
"""Each value begins with its send time, in this many bytes."""


@dataclass(frozen=True, kw_only=True)
class Measured:
    """The result of a load run. Latencies are in ns, in the order in which they were measured."""

    messages: int
    seconds: float
    acked_ns: Sequence[int]
    handled_ns: Sequence[int]

    @property
    def rate(self) -> float:
        """The messages sent per second."""
        return self.messages / self.seconds

    def as_dict(self) -> dict[str, Any]:
        """Return the message count, the rate and the latency percentiles as a JSON object."""
        found: dict[str, Any] = {"records": self.messages, "records_per_second": round(self.rate)}
        for name, taken_ns in (("acked", self.acked_ns), ("handled", self.handled_ns)):
            if taken_ns:
                found |= {f"{name}_{key}": value for key, value in latencies_of(taken_ns).items()}
        return found

    def verdict(self, rate: float, p99_ms: float) -> str:
        """Return "passed", or "failed: " and the reasons: lost messages, a low rate or a high p99."""
        reasons = []
        if lost := self.messages - len(self.handled_ns):
            reasons.append(f"{lost} messages were not handled")
        if self.rate < RATE_SHARE_MIN * rate:
            reasons.append(f"only {self.rate:.0f} messages a second could be sent")
        if self.handled_ns and (found_ms := latencies_of(self.handled_ns)["p99_ms"]) > p99_ms:
            reasons.append(f"p99 is {found_ms:.0f} ms, more than {p99_ms:g}")
        return f"failed: {'; '.join(reasons)}" if reasons else "passed"


class SteadyLoad:
    """Sends a number of messages at a steady rate to a work queue of its own, and handles them."""

    def __init__(self, messages: int, rate: float, size: int, keys: int = 0) -> None:
        self._messages = messages
        self._rate = rate
        self._keys = keys
        """How many distinct keys the messages have, or 0 for no keys."""
        self._filling = bytes(size - STAMP_BYTES)
        self._acked_ns: list[int] = []
        self._handled_ns: dict[int, int] = {}
        """Latencies by send time, so that a message delivered twice counts once."""
        self._began = 0
        self._all_handled = asyncio.Event()

    async def run(self, client: Client) -> Measured:
        """Run the load on a new topic, which is deleted at the end."""
        name = f"bench-{uuid.uuid4().hex[:12]}"
        await client.admin.create_topic(name, partitions=6)
        try:
            async with (
                client.worker(name, group=name, concurrency=CONCURRENCY) as worker,
                client.producer() as producer,
                asyncio.TaskGroup() as tasks,
            ):
                working = tasks.create_task(worker.run(self._handle))
                for _ in range(WARM_UP_MESSAGES):
                    await producer.send(name, self._stamped_value(time.perf_counter_ns()))
                seconds = await self._send(producer.topic(name))
                with suppress(TimeoutError):
                    async with asyncio.timeout(HANDLED_SECONDS_MAX):
                        await self._all_handled.wait()
                working.cancel()
        finally:
            await client.admin.delete_topic(name)
        handled = list(self._handled_ns.values())
        return Measured(messages=self._messages, seconds=seconds, acked_ns=self._acked_ns, handled_ns=handled)

    def _stamped_value(self, sent_at: int) -> bytes:
        return sent_at.to_bytes(STAMP_BYTES, "big") + self._filling

    async def _handle(self, message: Any) -> None:
        sent_at = int.from_bytes(message.value[:STAMP_BYTES], "big")
        if self._began and sent_at >= self._began:  # earlier messages were sent to warm up
            self._handled_ns.setdefault(sent_at, time.perf_counter_ns() - sent_at)
            if len(self._handled_ns) == self._messages:
                self._all_handled.set()

    async def _send(self, topic: Any) -> float:
        """Send all messages at the steady rate, and return the seconds that it took."""
        sent: asyncio.Queue[tuple[int, Any]] = asyncio.Queue()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._await_acks(sent))
            self._began = time.perf_counter_ns()
            for number in range(self._messages):
                early_s = number / self._rate - (time.perf_counter_ns() - self._began) / 1e9
                if early_s > 0:
                    await asyncio.sleep(early_s)
                key = b"key-%d" % (number % self._keys) if self._keys else None
                sent_at = time.perf_counter_ns()
                sent.put_nowait((sent_at, await topic.enqueue(self._stamped_value(sent_at), key=key)))
            return (time.perf_counter_ns() - self._began) / 1e9

    async def _await_acks(self, sent: asyncio.Queue[tuple[int, Any]]) -> None:
        for _ in range(self._messages):
            sent_at, delivery = await sent.get()
            await delivery
            self._acked_ns.append(time.perf_counter_ns() - sent_at)


def latencies_of(taken_ns: Sequence[int]) -> dict[str, float]:
    """Return percentiles in ms. `max` is the greatest latency."""
    ordered = sorted(taken_ns)
    count = len(ordered)
    ranks = {name: min(count - 1, int(share * count)) for name, share in PERCENTILES.items()}
    found = {f"{name}_ms": ordered[rank] for name, rank in ranks.items()}
    found["max_ms"] = ordered[-1]
    return {name: round(value / 1e6, 3) for name, value in found.items()}
