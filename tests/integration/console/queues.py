"""A work queue for the tests of its views."""

from __future__ import annotations

from tests.support.waiting import WAIT_SECONDS, block_until


class Queue:
    """A new queue, and a worker that speaks HTTP."""

    def __init__(self, gateway):
        self.gateway, self.topic, self.group = gateway, gateway.topic(), "mailer"
        gateway.ok("POST", "/v1/queues", {"topic": self.topic, "group": self.group})
        self.view = f"/queues/{self.topic}/{self.group}"

    def send(self, values):
        self.gateway.ok("POST", f"/v1/topics/{self.topic}/messages", [{"value": each} for each in values])

    def take(self, count):
        taken = []
        while len(taken) < count:
            wanted = {"group": self.group, "max": count - len(taken), "wait": 20, "lease": 10 * WAIT_SECONDS}
            more = self.gateway.ok("POST", f"/v1/queues/{self.topic}/receive", wanted)["messages"]
            assert more
            taken += more
        return taken

    def fail(self, reasons, values, **outcome):
        self.send(values)
        outcomes = [
            {"receipt": each["receipt"], "outcome": "reject", "reason": reason} | outcome
            for each, reason in zip(self.take(len(values)), reasons, strict=True)
        ]
        self.gateway.ok("POST", "/v1/queues/settle", outcomes)

    def until(self, **wanted):
        block_until(lambda: wanted.items() <= self.gateway.ok("GET", f"/v1/queues/{self.topic}").items())
