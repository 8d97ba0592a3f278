"""Reads between two times without a group, also of a topic whose timestamps are out of order (rule 36).

out-of-range    such a read has no record with another timestamp
short-read      and all with such a timestamp that were acknowledged before it
"""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Final

from millpond.client import Client
from millpond.wire.errors import MillpondError
from tests.sim.cluster.world import Anomaly
from tests.sim.mixed.context import Program, RunContext
from tests.sim.mixed.model import Told
from tests.sim.mixed.readers import report
from tests.sim.mixed.writers import Writing

TOPIC: Final = "stamped"
TOPICS: Final = {TOPIC: {"partitions": 2, "config": {"segment_bytes": 4096, "retention_ms": -1}}}
FIRST_MS: Final = 1_600_000_000_000
STEP_MS: Final = 10
LATE_MS_MAX: Final = 20 * STEP_MS


def begin(context: RunContext) -> None:
    Backdater(context, "backdater")
    RangeReader(context, "range reader")


def time_at(ms: int) -> datetime:
    return datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=ms)


class Backdater(Writing):
    """It stamps its records itself, and some of them earlier than those before."""

    _latest_ms = FIRST_MS

    async def once(self, client: Client) -> None:
        async with client.producer() as producer:
            while self.goes_on:
                self._latest_ms += STEP_MS
                late_ms = self.random.randint(0, LATE_MS_MAX) if self.chance("backdates", 0.2) else 0
                act = self.model.act(self.name)
                _, key, value = self.draft(act, TOPIC)
                try:
                    await producer.send(
                        TOPIC, value, key=key, timestamp=self._latest_ms - late_ms, timeout=10
                    )
                except MillpondError as error:
                    self.model.tell(act, Told.by(error))
                    raise
                self.model.tell(act, Told.DONE)
                await self.rest(self.knob("backdater rests", 0.15))


class RangeReader(Program):
    """Its ranges begin and end at the timestamp of some record, or just after it."""

    async def once(self, client: Client) -> None:
        await self.rest(self.knob("range reader rests", 0.7))
        topic = self.known(client, self.knob("reads times of", TOPIC, TOPIC, *self.context.topics))
        if topic is None or not self.goes_on:
            return
        stamps = [entry.timestamp for log in topic.logs for entry in log.entries.values()]
        if not stamps:
            return
        times = range(*sorted(self.random.choice(stamps) + self.random.randint(0, 1) for _ in range(2)))
        got = await report(
            self,
            client,
            topic,
            # Compaction may have replaced a record by one outside the range.
            is_owed=lambda entry: entry.timestamp in times and not entry.log.topic.is_compacted,
            start=time_at(times.start),
            stop=time_at(times.stop),
        )
        for entry, record in got.items():
            if record.timestamp not in times:
                raise Anomaly("out-of-range", f"{entry} has {record.timestamp}, and is read in {times}")
        self.world.count("reads between times")
