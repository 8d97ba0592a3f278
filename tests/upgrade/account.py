"""What clients were told of each record and each job, and whether all of it is there."""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import Any

from millpond.client import Client


class Account:
    """Takes what `tests.upgrade.client` prints."""

    def __init__(self) -> None:
        self.sent: dict[str, dict[tuple[int, int], str]] = {"records": {}, "jobs": {}}
        """By topic: (partition, offset) to the value that was acknowledged there."""
        self.sent_by: Counter[str] = Counter()
        self.longest_wait_s = 0.0
        self.read: dict[str, dict[tuple[int, int], str]] = defaultdict(dict)
        """By client, what it has read without a group."""
        self.processed: Counter[tuple[int, int]] = Counter()
        """How often the members of the group together got a record."""
        self.done: Counter[str] = Counter()
        """How often workers handled a job."""
        self.wrong: list[str] = []
        self._next: dict[tuple[str, int], int] = defaultdict(int)

    def note(self, client: str, event: list[Any]) -> None:
        """Take one line of a client."""
        match event:
            case ["sent", topic, partition, offset, value, seconds]:
                if (partition, offset) in self.sent[topic]:
                    self.wrong.append(f"{topic}-{partition}: offset {offset} was acknowledged twice")
                self.sent[topic][partition, offset] = value
                self.sent_by[client] += 1
                self.longest_wait_s = max(self.longest_wait_s, seconds)
            case ["read", partition, offset, value]:
                if offset != self._next[client, partition]:
                    self.wrong.append(f"{client} skips or repeats records-{partition} at {offset}")
                self._next[client, partition] = offset + 1
                self.read[client][partition, offset] = value
            case ["group", partition, offset, _]:
                self.processed[partition, offset] += 1
            case ["done", value]:
                self.done[value] += 1
            case ["failed", what]:
                self.wrong.append(f"{client}: {what}")

    def missing(self, readers: set[str]) -> dict[str, int]:
        """How many of the records and jobs that were acknowledged have not reached whom they should."""
        records = self.sent["records"].items()
        found = {
            client: sum(self.read[client].get(at) != value for at, value in records) for client in readers
        }
        found["the group"] = sum(at not in self.processed for at, _ in records)
        found["the workers"] = sum(value not in self.done for value in self.sent["jobs"].values())
        return {who: count for who, count in found.items() if count}

    async def audit(self, client: Client) -> None:
        """Compare the topics, as they are now, with what was acknowledged."""
        for topic, sent in self.sent.items():
            if not sent:
                continue
            async with client.consumer(topic, stop="end") as consumer:
                there = {
                    (each.partition, each.offset): (each.value or b"").decode() async for each in consumer
                }
            lost = [at for at, value in sent.items() if there.get(at) != value]
            twice = [value for value, count in Counter(there.values()).items() if count > 1]
            strange = there.keys() - sent.keys()
            for what, found in (("lost", lost), ("there twice", twice), ("never acknowledged", strange)):
                if found:
                    self.wrong.append(f"{topic}: {len(found)} {what}, such as {min(found)}")

    def lines(self) -> list[str]:
        """The account in words."""
        records, jobs = self.sent["records"], self.sent["jobs"]
        found = [
            f"records acknowledged: {len(records):,}, jobs: {len(jobs):,}",
            *(f"  of {client}: {count:,}" for client, count in sorted(self.sent_by.items())),
            f"longest wait for an acknowledgement: {self.longest_wait_s:.2f} s",
            *(f"records read by {client}: {len(its):,}" for client, its in sorted(self.read.items())),
        ]
        for what, counts in (("records processed by the group", self.processed), ("jobs done", self.done)):
            again = sum(count > 1 for count in counts.values())
            found += [f"{what}: {len(counts):,}, of them more than once: {again:,}"] if counts else []
        return found
