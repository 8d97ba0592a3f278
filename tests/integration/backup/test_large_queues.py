"""Backups of a queue whose state takes many messages. The bounds are small."""

from __future__ import annotations

import base64
import json
import zlib

import pytest
import pytest_asyncio

import millpond
from millpond._transport.backup import calls, restoring
from millpond.backup import back_up, opened, restore
from millpond.errors import InvalidRequest
from millpond.v1 import backup_pb2 as pb
from millpond.wire.records.record import TopicPartition
from millpond_broker.queues import backup
from millpond_broker.rpc import backup as rpc
from tests.support.served_broker import serving
from tests.support.small_bounds import SMALL_BOUNDS

JOBS = TopicPartition("jobs", 0)


@pytest_asyncio.fixture
async def backlogged(tmp_path, monkeypatch):
    """Of 120 jobs, every other waits for its retry."""
    for each in (*SMALL_BOUNDS, (restoring, "PART_LINES", 4), (rpc, "WHOLE_BYTES_MAX", 1000)):
        monkeypatch.setattr(*each)
    (tmp_path / "broker").mkdir()
    async with serving(tmp_path / "broker") as broker, millpond.connect(broker.address) as client:
        await client.admin.create_topic("jobs", partitions=1)
        async with client.producer() as producer:
            await producer.send_many("jobs", [b"job"] * 120)
        async with client.worker("jobs", group="g", concurrency=20) as worker:
            for _ in range(120):
                job = await anext(worker)
                job.nack(3600, f"down {job.offset % 20}") if job.offset % 2 else job.ack()
        yield client


async def state(client):
    found = await client.admin.describe_queue("jobs", "g")
    return found.ready, found.waiting, found.reasons


async def test_waiting_jobs_come_back_although_parts_are_lost_and_repeated(backlogged, tmp_path, monkeypatch):
    ask, lost, parts, before = calls.ask_leader, [], [], await state(backlogged)

    async def losing(connection, key, method, request, **more):
        if method == "ReadProgress" and request.rest and not lost:
            lost.append(await ask(connection, key, method, request, **more))
        if method == "RestoreProgress":
            parts.append(request.part)
            monkeypatch.setattr(backup, "UNFINISHED_MAX", int(len(parts) != 3))
            await ask(connection, key, method, request, **more)
        return await ask(connection, key, method, request, **more)

    for module in calls, restoring:
        monkeypatch.setattr(module, "ask_leader", losing)
    async with opened(str(tmp_path / "backup"), is_new=True) as store:
        assert (await back_up(backlogged, store)).missing == ()
        await backlogged.admin.delete_topic("jobs")
        await restore(backlogged, store)
    assert (len(lost), parts[:6], before[:2]) == (1, [0, 1, 2, 0, 1, 2], (0, 60))
    assert await state(backlogged) == before


async def test_a_state_in_one_message_is_served_if_it_fits_and_bad_pages_are_refused(
    backlogged, tmp_path, monkeypatch
):
    async def ask(method, **fields):
        topic_id = calls.topic_of(backlogged._connection, "jobs").topic_id
        request = getattr(pb, f"{method}Request")(group="g", topic_id=topic_id, **fields)
        return await calls.ask_leader(backlogged._connection, JOBS, method, request)

    with pytest.raises(InvalidRequest, match="use a newer"):
        await ask("ReadProgress")
    with pytest.raises(InvalidRequest, match="interrupted"):
        await ask("ReadProgress", rest=b"no name of a rest")
    monkeypatch.setattr(rpc, "WHOLE_BYTES_MAX", 100_000)
    lines, before = (await ask("ReadProgress")).progress.split(b"\n"), await state(backlogged)
    head = [line for line in lines if b'"page"' not in line]

    def page(first=16, notes=([0, True, 1, 0, "", False, []],), rows=bytes(20), text=None):
        packed = b"[[1, 0, 0, []], {}]\n" + zlib.compress(json.dumps([[], notes]).encode() + b"\n" + rows)
        fields = first, True, True, text or base64.b64encode(packed).decode()
        return [*head, json.dumps([*json.loads(lines[-1])[:5], *fields]).encode()]

    async def as_an_earlier_client(*_):
        damaged = page(text="AAAA"), page(rows=b"x"), page(notes=[]), page(notes=[["x"] * 7]), page(17)
        for bad in (*damaged, lines[1:], lines[:-1], [*lines, page()[-1]], [*lines, lines[0]]):
            with pytest.raises(InvalidRequest, match="not the state of a work queue"):
                await ask("RestoreProgress", progress=b"\n".join(bad))
        assert (await ask("RestoreProgress", progress=b"\n".join(page()), has_more=True)).next_part == 1
        await ask("RestoreProgress", progress=b"\n".join(lines))

    monkeypatch.setattr(restoring, "set_progress", as_an_earlier_client)
    async with opened(str(tmp_path / "backup"), is_new=True) as store:
        await back_up(backlogged, store)
        await backlogged.admin.delete_topic("jobs")
        await restore(backlogged, store)
    assert await state(backlogged) == before


async def test_a_restored_queue_goes_on_taking_turns(backlogged, tmp_path):
    await backlogged.admin.alter_queue("jobs", "g", fair="key")
    async with backlogged.producer() as producer:
        await producer.send_many("jobs", [b"job"] * 80, keys=[b"big"] * 60 + [b"small"] * 20)
    async with backlogged.worker("jobs", group="g") as worker:
        await (await anext(worker)).release()
    async with opened(str(tmp_path / "backup"), is_new=True) as store:
        await back_up(backlogged, store)
        await backlogged.admin.delete_topic("jobs")
        await restore(backlogged, store)
    jobs = []
    async with backlogged.worker("jobs", group="g") as worker:
        for _ in range(80):
            with await anext(worker) as job:
                jobs.append(job)
    assert sorted(job.offset for job in jobs) == list(range(120, 200))
    assert [job.key for job in jobs[:60]].count(b"small") > 10
