"""Programs that make the same calls with idempotency keys, each in its own time (rule 71).

named-twice     the records of a call are written once, whoever repeats it, and whichever broker leads
named-lost      those of an acknowledged call are there
named-elsewhere every answer to a call has the offsets at which its records are
"""

from __future__ import annotations

from collections import Counter
from typing import Final

from millpond.client import Client
from tests.sim.cluster.world import Anomaly
from tests.sim.mixed.context import Phase, Program, RunContext
from tests.sim.mixed.watch import UNWATCHED

TOPIC: Final = UNWATCHED + "named"
TOPICS: Final = {TOPIC: {"partitions": 2, "config": {"idempotency_keys_max": 1000, "segment_bytes": 4096}}}
RECORDS: Final = 3
"""Of one call."""

Place = tuple[int, int]
"""A partition and an offset."""


class Calls:
    """What the senders know together."""

    def __init__(self) -> None:
        self.begun = 0
        """How many different calls there were. They are numbered."""
        self.places: dict[bytes, Place] = {}
        """Where the first answer has put each value."""

    def answered(self, value: bytes, place: Place) -> None:
        """Raises Anomaly."""
        first = self.places.setdefault(value, place)
        if first != place:
            raise Anomaly("named-elsewhere", f"{value!r} is acknowledged at {first}, and at {place}")


class IdempotentSender(Program):
    """It makes a new call or repeats any earlier one, which may still be under way."""

    def __init__(self, context: RunContext, name: str, calls: Calls) -> None:
        self._calls = calls
        super().__init__(context, name)

    async def once(self, client: Client) -> None:
        async with client.producer() as producer:
            while self.goes_on:
                number = self._choose()
                values = [b"%d.%d " % (number, at) * 40 for at in range(RECORDS)]
                keys = [value[:8] for value in values]
                acks = await producer.send_many(TOPIC, values, keys=keys, idempotency_key=f"call {number}")
                for value, partition, offset in zip(values, acks.partitions, acks.offsets, strict=True):
                    self._calls.answered(value, (partition, offset))
                await self.rest(self.knob("sender rests", 0.6))

    def _choose(self) -> int:
        calls = self._calls
        if calls.begun and self.chance("repeats", 0.5):
            self.world.count("calls repeated")
            return self.random.choice((calls.begun - 1, self.random.randrange(calls.begun)))
        calls.begun += 1
        return calls.begun - 1


class DuplicateChecker(Program):
    """It reads the topic once the senders have ended."""

    last_phase = Phase.FINISHING

    def __init__(self, context: RunContext, calls: Calls) -> None:
        self._calls = calls
        super().__init__(context, "counting")
        context.awaited.append(lambda: [] if self.stopping else [Anomaly("no-end", f"{TOPIC} is not read")])

    async def once(self, client: Client) -> None:
        if not all(each.has_ended for each in self.context.programs if isinstance(each, IdempotentSender)):
            await self.rest(0.5)
            return
        if self.context.phase is Phase.BUSY:  # another one may yet join
            await self.rest(0.5)
            return
        async with client.consumer(TOPIC, stop="end") as consumer:
            stored = {(record.partition, record.offset): record.value async for record in consumer}
        for value, times in Counter(stored.values()).items():
            if times > 1:
                raise Anomaly("named-twice", f"{value!r} is stored {times} times")
        for value, place in self._calls.places.items():
            if stored.get(place) != value:
                raise Anomaly("named-lost", f"{value!r} is not at {place}")
        self.stopping = True
