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

from millpond._jobs.call import Options
from millpond.backup import back_up, restore
from millpond.tasks.admin import TaskAdmin
from tests.sim.cluster.days import DAY, Shop, hurry_chores, make_queue, run_for, switch_off
from tests.sim.cluster.process import DATA_DIR
from tests.sim.cluster.script import play, values_of
from tests.sim.mixed.admins import MemoryStore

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
        self.shop = Shop(client)
        self.prompt_jobs = self.delayed_jobs = 0

    async def send(self, number, **options):
        async with self.client.producer() as producer:
            values = [b"%d" % next(self.numbers) for _ in range(number)]
            send = producer.schedule if options else producer.send
            await asyncio.gather(*[send("jobs", value, **options) for value in values])
        self.open.update(values)
        return set(values)

    def worker(self):
        self.days_without_worker = 0
        return self.client.worker("jobs", group="jobs", retries=[WAIT_SECONDS] * 10)

    async def work(self, *, seconds=15.0):
        """Handle messages until none has come for this time. A new leader first waits for earlier workers."""
        async with self.worker() as worker:
            while self.open and (messages := await worker.poll(timeout=seconds)):
                for message in messages:
                    message.ack()
                    self.open.discard(message.value)

    async def fail(self, values):
        """Fail all messages that come, until these were among them."""
        async with self.worker() as worker:
            while values:
                for message in await worker.poll(timeout=15):
                    message.nack()
                    values.discard(message.value)

    async def run_job(self, key):
        shop = self.shop
        self.prompt_jobs += 1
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

    async def begin_waits(self, days):
        """Begin waits of each kind, by a clock that is so far ahead. Hundreds of retries are deferred, and a
        few stay in memory.
        """
        await self.set_clocks(days)
        await self.fail(await self.send(self.random.choice([2, 700])))
        await self.run_job(b"ahead")
        await self.send(2, delay=WAIT_SECONDS)
        for is_named in (False, True):
            call = self.shop.call("plain", Options(delay=WAIT_SECONDS))
            await self.shop.jobs.enqueue(call, is_named=is_named)
            self.delayed_jobs += 1

    async def restore(self, backup):
        if "tasks.shop.state" in self.world.image.topic_ids:
            async with TaskAdmin(self.client, "shop") as tasks:
                await tasks.delete(force=True)
        for topic in [topic for topic in self.world.image.topic_ids if not topic.startswith("_")]:
            if topic in self.world.image.topic_ids:  # otherwise it went with its main topic
                await self.client.admin.delete_topic(topic)
        await restore(self.client, backup)

    async def wrong_clock(self, errors=None, then=None):
        errors = errors or self.random.sample([1, 30, 365], self.random.choice([1, 2]))
        then = then or self.random.choice(["goes on", "restarts", "is restored"])
        backup = MemoryStore()
        for days in errors:
            await self.begin_waits(days)
            if then == "is restored" and days == errors[-1]:
                await back_up(self.client, backup)
            await self.set_clocks(-days)
        if then == "restarts":
            await switch_off(self.world, 0)
        if then == "is restored":
            await self.restore(backup)
        await self.work(seconds=2 * WAIT_SECONDS)
        assert not self.open, "a wait has not ended"
        await asyncio.sleep(WAIT_SECONDS)
        await self.shop.work()
        assert self.shop.ran == self.delayed_jobs + self.prompt_jobs, "a delayed job has not run"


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


@pytest.mark.parametrize(
    ("errors", "then"), [([365, 1], "goes on"), ([1, 365], "restarts"), ([365, 30], "is restored")]
)
def test_the_waits_of_two_wrong_clocks_end(errors, then):
    async def story(world, client):
        await make_queue(client, "jobs")
        await Year(world, client, Random(0)).wrong_clock(errors, then)

    play(story, brokers=1, voters=1)


def test_a_wait_of_the_second_wrong_clock_does_not_end_early_after_a_restart():
    async def story(world, client):
        await make_queue(client, "jobs")
        year = Year(world, client, Random(0))
        for days in (365, 1):
            await year.set_clocks(days)
            await year.send(1, delay=600)
            call = year.shop.call("plain", Options(delay=600))
            await year.shop.jobs.enqueue(call, is_named=True)
            await year.set_clocks(-days)
        await switch_off(world, 0)
        await year.work(seconds=30)
        await year.shop.work()
        assert (len(year.open), year.shop.ran) == (2, 0)

    play(story, brokers=1, voters=1)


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


def test_a_clock_that_was_behind_makes_no_queue_give_up_on_a_message():
    async def story(world, client):
        await make_queue(client, "jobs")
        await client.admin.alter_queue("jobs", "jobs", retries=[WAIT_SECONDS] * 10, give_up_after=1800)
        year = Year(world, client, Random(0))
        values = await year.send(1)
        for days in (-1, 1, 0):
            await year.fail(set(values))
            await year.set_clocks(days)
        await year.work(seconds=2 * WAIT_SECONDS)
        assert not year.open

    play(story, brokers=1, voters=1)


def test_a_restore_under_a_clock_that_is_behind_ends_no_delay():
    async def story(world, client):
        await make_queue(client, "jobs")
        year = Year(world, client, Random(0))
        await year.send(1, delay=7 * DAY)
        await back_up(client, backup := MemoryStore())
        await year.set_clocks(-30)
        await year.restore(backup)
        await year.set_clocks(30)
        await year.work()
        assert year.open

    play(story, brokers=1, voters=1)
