"""A gateway enforces `depth` only for queues without a group."""

from types import SimpleNamespace

from millpond.errors import BrokerNotReady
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

    jobs = first_jobs.FirstJobs(SimpleNamespace(client=client))
    for _ in range(12):
        await jobs.admit("mail", 3, 0)
    assert asked == ["mail"] * 3
