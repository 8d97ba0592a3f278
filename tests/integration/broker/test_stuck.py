"""A member that is alive and makes no progress is reported (rule G8)."""

from __future__ import annotations

import asyncio
import json

from millpond.v1 import groups_pb2
from millpond_broker.core.groups import stuck
from millpond_broker.groups import lag
from millpond_broker.observe.logs import JsonLines
from tests.integration.broker.group_calls import admin, joined
from tests.support.raw_client import batch
from tests.support.waiting import until


async def test_a_stuck_member_is_described_exported_and_logged_once(
    served, raw, new_topic, monkeypatch, caplog
):
    """Until it commits."""
    monkeypatch.setattr(stuck, "STUCK_MS", 200)
    monkeypatch.setattr(lag, "POLL_SECONDS_MIN", 0.02)
    topic_id = await new_topic()
    name = served.broker.metadata().topics[topic_id].name
    member = await joined(raw, "billing", "a", name)
    await member.until(lambda: len(member.held) == 1)

    async def is_stuck() -> bool:
        """After one more record and heartbeat."""
        await raw.send(topic_id, batch([b"x"]))
        await member.ask(heartbeat=groups_pb2.MemberHeartbeat())
        await asyncio.sleep(0.02)
        (described,) = (await admin(raw, "DescribeGroup", group="billing")).members
        return described.is_stuck

    def exported() -> float:
        return next(value for key, _, value in served.broker.gauges() if key == "group_members_stuck")

    async with asyncio.timeout(60):
        while not await is_stuck():
            pass
        assert exported() == 1
        for _ in range(5):
            assert await is_stuck()
        await member.commit(topic_id, 0, 1)
        await until(lambda: not exported())
    lines = [json.loads(JsonLines().format(record)) for record in caplog.records]
    (line,) = [line for line in lines if line["event"] == "member_stuck"]
    assert (line["level"], line["group"], line["member"]) == ("warning", "billing", "a")
    assert line["lag_records"] > 1
