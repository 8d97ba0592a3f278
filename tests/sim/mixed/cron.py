"""A program with a schedule that recurs, and the judgement of its runs (rule S3).

run-repeated    each run is due later than the one before it
run-lost        and names that one as the last, unless their key has moved between partitions
cron-ended      a schedule stays until it is cancelled, or its topic is deleted
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise
from math import inf
from typing import Final

from millpond.client import Client
from millpond.wire.companions import DUE, LAST_RUN
from tests.sim.cluster.world import Anomaly
from tests.sim.mixed.context import Phase, Program, RunContext
from tests.sim.mixed.model import Model, Told, Topic

ID: Final = "tick"


class CronClient(Program):
    """It declares its schedule again and again, as programs do at each start, and cancels it in the end."""

    last_phase = Phase.FINISHING

    def __init__(self, context: RunContext) -> None:
        super().__init__(context, "ticker")
        act = self.model.act(self.name)
        self._write = self.model.write(act, self.random.choice(list(context.topics)), is_scheduled=True)
        self._write.recurs_until = inf
        self.model.tell(act, Told.UNKNOWN)
        self._declared_in: Topic | None = None
        self._is_cancelled = False

    @property
    def goes_on(self) -> bool:
        return super().goes_on or not self._is_cancelled

    async def once(self, client: Client) -> None:
        write, topic = self._write, self._declared_in
        if (
            topic is not None
            and not await client.admin.find_scheduled(topic.name, ID)
            and not topic.is_deleted
        ):
            raise Anomaly("cron-ended", f"{write} is not scheduled in {topic}")
        async with client.producer() as producer:
            if self.context.phase is Phase.BUSY:
                topic = self.known(client, write.topic)
                await producer.schedule(write.topic, write.name, key=ID.encode(), every=1, id=ID)
                self._declared_in = topic
            elif not self.context.away:  # again and again, since a declaration may still be on its way
                self._declared_in, write.recurs_until = None, min(write.recurs_until, self.model.now())
                await producer.cancel(write.topic, ID)
                self._is_cancelled = True
        await self.rest(self.knob("ticker rests", 1.5))


def wrong_with_runs(model: Model) -> Iterator[Anomaly]:
    """What no schedule would have produced. A restored topic repeats what followed its backup."""
    for write in (each for each in model.writes.values() if each.recurs_until):
        for log in (log for it in model.topics.values() if it.restored_from is None for log in it.logs):
            runs = [it for it in write.entries if it.log is log and it.at < write.recurs_until]
            for before, run in pairwise(runs):
                told = f"{run} with {run.headers} follows {before.headers}"
                if int(run.headers[DUE]) <= int(before.headers[DUE]):
                    yield Anomaly("run-repeated", told)
                elif run.headers.get(LAST_RUN) != before.headers[DUE] and "growth" not in log.topic.features:
                    yield Anomaly("run-lost", told)
