"""A gateway enforces `depth` only for queues without a group."""

from types import SimpleNamespace

import pytest

from millpond.errors import BrokerNotReady, QueueFull
from millpond_gateway.mqtt.queues import first_jobs


async def test_a_count_that_fails_does_not_fill_a_queue_that_has_workers(monkeypatch):
    monkeypatch.setattr(first_jobs, "JOBS_WITH_GROUP", 5)
    asked = []

    async def list_queues(topic):
        asked.append(topic)
        if len(asked) > 1:
            raise BrokerNotReady(reason="it is starting")
        return ["workers"]

    async def client():
        return SimpleNamespace(admin=SimpleNamespace(list_queues=list_queues))

    jobs = first_jobs.FirstJobs(SimpleNamespace(client=client), lambda work, _name: work.close())
    for _ in range(12):
        await jobs.admit("mail", 3, 0)
    assert asked == ["mail"] * 3


async def test_jobs_wait_for_a_count_only_once_their_queue_has_lost_its_group(monkeypatch):
    monkeypatch.setattr(first_jobs, "JOBS_WITH_GROUP", 4)
    groups, checks = ["workers"], []

    async def list_queues(_topic):
        return groups

    async def list_offsets(_topic, at="start"):
        return {0: 100 if at == "end" else 0}

    async def client():
        return SimpleNamespace(admin=SimpleNamespace(list_queues=list_queues, list_offsets=list_offsets))

    async def admitted_at_once(count):
        found = []
        for _ in range(count):
            found.append(jobs.try_admit("mail", 3))
            while checks:
                await checks.pop()
        return found

    jobs = first_jobs.FirstJobs(SimpleNamespace(client=client), lambda work, _name: checks.append(work))
    await jobs.admit("mail", 3, 0)
    assert all(await admitted_at_once(11))
    groups.clear()
    assert await admitted_at_once(5) == [True] * 4 + [False]
    with pytest.raises(QueueFull):
        await jobs.admit("mail", 3, 0)
