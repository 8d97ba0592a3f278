"""Random months of uptime, sleep, outages and wrong clocks on whole simulated brokers (rules Q12 and S5).

Whatever the order, a queue whose worker comes within 30 days of uptime loses nothing, and no retry or delay
that began under a clock that was ahead lasts much longer than its own time. In the end, the argument of
a finished job has left all disks within the time that the manual states.
"""

import asyncio
import os
from collections import Counter
from contextlib import closing
from itertools import count
from random import Random

import pytest
from msgspec import Raw
from msgspec.structs import replace

from tests.sim.cluster.days import DAY, Shop, hurry_chores, make_queue, run_for, switch_off
from tests.sim.cluster.process import DATA_DIR
from tests.sim.cluster.script import play, values_of

SEEDS = int(os.environ.get("YEAR_SEEDS", "3"))
EVENTS = 7
WAIT_SECONDS = 40
UPTIME_DAYS_MAX = 30
"""Within this uptime, the worker comes."""
ERASURE_DAYS = 15
SECRET = b"q7Zk1vRw9XbT3mLp"


@pytest.fixture(autouse=True)
def _frequent_chores(monkeypatch):
    hurry_chores(monkeypatch)


class Year:
    """One queue, its rare worker, and what happens to the machines."""

    def __init__(self, world, client, random):
        self.world, self.client, self.random = world, client, random
        self.numbers = count()
        self.open = set()
        """The messages that were accepted, and are not handled."""
        self.days_without_worker = 0

    async def send(self, number, **options):
        async with self.client.producer() as producer:
            values = [b"%d" % next(self.numbers) for _ in range(number)]
            send = producer.schedule if options else producer.send
            await asyncio.gather(*[send("jobs", value, **options) for value in values])
        self.open.update(values)

    async def work(self, *, fails=False, seconds=15.0):
        """Handle messages until none has come for this time. A new leader first waits for earlier workers."""
        self.days_without_worker = 0
        async with self.client.worker("jobs", group="jobs", retries=[WAIT_SECONDS] * 10) as worker:
            while self.open and (messages := await worker.poll(timeout=seconds)):
                for message in messages:
                    if fails:
                        message.nack()
                    else:
                        message.ack()
                        self.open.discard(message.value)

    async def run_job(self, key):
        shop = Shop(self.client)
        call = replace(shop.call("plain"), arguments=Raw(b'{"key":"%s"}' % key))
        await shop.jobs.enqueue(call, is_named=False)
        await shop.work()

    async def set_clocks(self, days):
        for host in self.world.hosts.values():
            host.clock.wrong_ms += days * DAY * 1000
        self.world.skipped_s += days * DAY
        await asyncio.sleep(3)

    async def uptime(self):
        days = self.random.choice([1, 9, 20])
        if self.days_without_worker + days > UPTIME_DAYS_MAX:
            await self.work()
        await self.send(2)
        await run_for(self.world, days)
        self.days_without_worker += days

    async def outage(self):
        await self.send(2)
        await switch_off(self.world, self.random.choice([0, 35, 400]))

    async def sleep(self):
        await self.send(2)
        self.world.skip(self.random.choice([1, 100]) * DAY, is_awake=False)
        await asyncio.sleep(5)

    async def wrong_clock(self):
        """Hundreds of retries are shelved, and a few stay in memory."""
        days = self.random.choice([1, 30, 365])
        await self.set_clocks(days)
        await self.send(self.random.choice([2, 700]))
        await self.work(fails=True)
        await self.run_job(b"ahead")
        await self.send(2, delay=WAIT_SECONDS)
        await self.set_clocks(-days)
        if self.random.random() < 0.5:
            await switch_off(self.world, 0)
        await self.work(seconds=2 * WAIT_SECONDS)
        assert not self.open, "a wait has not ended"


def files_with_secret(world):
    found = []
    for host in world.hosts.values():
        for log in host.disk.list(DATA_DIR / "partitions"):
            for name, size in host.disk.list(folder := DATA_DIR / "partitions" / log).items():
                with closing(host.disk.open(folder / name)) as file:
                    found += [f"{log}/{name}"] * (SECRET in bytes(file.read_at(0, size)))
    return found


@pytest.mark.parametrize("seed", range(SEEDS))
def test_a_rare_worker_gets_every_message_and_no_wait_goes_by_a_wrong_clock(seed):
    random, seen = Random(seed), Counter()

    async def story(world, client):
        await make_queue(client, "jobs")
        year = Year(world, client, random)
        kinds = [year.uptime, year.outage, year.sleep, year.wrong_clock]
        for event in random.sample(kinds * 2, EVENTS):
            seen[event.__name__] += 1
            await event()
        await year.work()
        assert not year.open, f"messages are gone after {dict(seen)}"
        await year.run_job(SECRET)
        assert files_with_secret(world)
        await run_for(world, ERASURE_DAYS)
        assert not files_with_secret(world)

    brokers = 1 if seed % 4 else 3
    play(story, brokers=brokers, voters=brokers)


def test_a_clock_that_is_behind_deletes_no_fresh_record():
    async def story(world, client):
        year = Year(world, client, Random(0))
        await client.admin.create_topic("jobs", partitions=1)
        await year.send(2)
        for days in (-30, 20):
            await year.set_clocks(days)
            await run_for(world, 1)  # retention waits for an hour after a jump
            await year.send(1)
        await run_for(world, 1)
        assert len(await values_of(client, "jobs")) == 4

    play(story, brokers=1, voters=1)
