"""Lets days pass on whole simulated brokers. `World.skip` moves the clocks, and the brokers get time to look
around, so a day takes a few virtual seconds.
"""

import asyncio
from functools import partial

from millpond._jobs.call import Options, call_of, decode_call
from millpond.tasks._rules.attempts import AttemptOutcome, Attempts
from millpond.tasks._rules.jobs import Jobs
from millpond.tasks.backends.cluster import ClusterPort
from millpond.tasks.handling import attempt
from millpond_broker.groups import coordinator as groups
from millpond_broker.queues import backlog
from millpond_broker.replication import cleaner
from millpond_broker.transactions import coordinator as transactions
from tests.sim.cluster.script import within
from tests.sim.tasks.steps import the_app

DAY = 86_400
LOOK_SECONDS = 2.2
"""For two notes of the uptime, and a round of each chore."""


def hurry_chores(monkeypatch):
    """Call this in each test that lets days pass."""
    monkeypatch.setattr(backlog, "SEEN_SECONDS", 1.0)
    monkeypatch.setattr(groups, "EXPIRE_SECONDS_MAX", 2.0)
    monkeypatch.setattr(transactions, "FORGET_SECONDS", 2.0)
    monkeypatch.setattr(cleaner, "POLL_SECONDS", 2.0)


async def run_for(world, days):
    for _ in range(days):
        world.skip(DAY, is_awake=True)
        await asyncio.sleep(LOOK_SECONDS)


async def switch_off(world, days):
    for host in world.hosts.values():
        host.kill(power=True)
    world.skip(days * DAY, is_awake=False)
    for host in world.hosts.values():
        host.start()
    await within(60, world.is_whole)
    await asyncio.sleep(2 * LOOK_SECONDS)


async def make_queue(client, topic):
    await client.admin.create_topic(topic, partitions=1)
    await client.admin.alter_queue(topic, topic)


class Shop:
    """An app, with a worker that runs only when it is told to."""

    def __init__(self, client):
        self.client = client
        self.jobs = Jobs(ClusterPort(client, "shop"))
        self.ran = 0

    def call(self, task, options=None):
        port = self.jobs.port
        return call_of(
            the_app().find_task(task).info, b'{"key":1}', options or Options(), port.new_id(), port.now_ms()
        )

    async def work(self, outcome=AttemptOutcome("done", b"1")):  # noqa: B008 - it is a tuple
        async def run(*_):
            self.ran += 1
            return outcome

        attempts, queue = Attempts(self.jobs, "worker"), "tasks.shop.queue-default"
        handle = partial(attempt, the_app(), attempts, run=run, report=print, now_ms=self.jobs.port.now_ms)
        async with self.client.worker(queue, group=queue) as worker:
            while messages := await worker.poll(timeout=0.3):
                for message in messages:
                    ended = await handle(decode_call(message.value), message)
                    await attempts.finish([] if ended is None else [ended])
