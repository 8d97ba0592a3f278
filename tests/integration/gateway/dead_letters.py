"""Queues with dead letters, made through the gateway."""

from __future__ import annotations

from tests.support.gateway import Gateway
from tests.support.waiting import block_until


def with_dead_letters(gateway: Gateway, topic: str, reasons: list[str], *, more: int = 0, **headers: str):
    """Fill the queue `g` of a topic with a dead letter for each reason, and `more` ready messages."""
    gateway.ok("POST", "/v1/topics", {"name": topic, "partitions": 2, "exist_ok": True}, **headers)
    gateway.ok("POST", "/v1/queues", {"topic": topic, "group": "g"}, **headers)
    gateway.ok("POST", f"/v1/topics/{topic}/messages", [{"value": each} for each in reasons], **headers)
    left = len(reasons)
    while left:
        wanted = {"group": "g", "max": left, "wait": 10}
        got = gateway.ok("POST", f"/v1/queues/{topic}/receive", wanted, **headers)["messages"]
        rejected = [{"receipt": it["receipt"], "outcome": "reject", "reason": it["value"]} for it in got]
        gateway.ok("POST", "/v1/queues/settle", rejected, **headers)
        left -= len(got)
    letters = f"/v1/queues/{topic}/messages?state=dead&limit=1000"
    block_until(lambda: len(gateway.ok("GET", letters, **headers)["messages"]) == len(reasons))
    if more:
        gateway.ok("POST", f"/v1/topics/{topic}/messages", [{"value": "later"}] * more, **headers)
