"""The requests that several scenarios send. Both servers get the same versions, which `chance` draws."""

from __future__ import annotations

import random
import time
from typing import Any
from uuid import UUID

from aiokafka.record.default_records import DefaultRecordBatchBuilder

from millpond_gateway.kafka.apis import APIS
from tests.integration.kafka.differential.dialogue import KEYS, Dialogue

DROPPED_BELOW = {"ListOffsets": 1, "OffsetCommit": 2}
"""Kafka 4 no longer answers the earlier versions, which the gateway keeps for old clients."""
NOW_MS = round(1000 * time.time())
"""Kafka begins a new segment when times are a week apart, and a Fetch ends with its segment."""
NOBODY = (-1, -1, -1)
UNKNOWN_ID = UUID(int=77)


class Steps:
    """One client of a server, with a topic."""

    def __init__(self, talk: Dialogue, chance: random.Random) -> None:
        self.talk, self.chance, self.name = talk, chance, talk.name
        self.ids: dict[str, Any] = {}
        """Of topics."""

    def version(self, api: str, lowest: int = 0, highest: int = 99) -> int:
        known = APIS[KEYS[api]]
        return self.chance.randint(
            max(lowest, known.lowest, DROPPED_BELOW.get(api, 0)), min(highest, known.highest)
        )

    def ask(self, what: str, api: str, lowest: int = 0, highest: int = 99, /, **values: Any) -> Any:
        """Ask in one of these versions."""
        return self.talk.ask(what, api, self.version(api, lowest, highest), **values)

    def topic(self, name: str | None = None) -> dict[str, Any]:
        """The fields by which the versions name a topic."""
        name = self.name if name is None else name
        return {"name": name, "topic": name, "topic_id": self.ids.get(name, UNKNOWN_ID)}

    def create(self, partitions: int = 2, name: str | None = None, **configs: str) -> None:
        name = name or self.name
        settings = [{"name": key.replace("_", "."), "value": value} for key, value in configs.items()]
        new = {"name": name, "num_partitions": partitions, "replication_factor": 1, "configs": settings}
        self.ask("a new topic", "CreateTopics", topics=[new], timeout=10_000)
        self.wait_for_partitions(name, partitions)

    def wait_for_partitions(self, name: str, count: int) -> None:
        found = self.talk.wait(
            "Metadata",
            12,
            lambda answer: len(answer.topics[0].partitions) == count,
            topics=[{"name": name}],
            allow_auto_topic_creation=False,
        )
        self.ids[name] = found.topics[0].topic_id
        for partition in range(count):
            self.wait_for_end(name, partition, None)

    def wait_for_end(self, name: str, partition: int, end: int | None) -> None:
        """Wait until the partition answers, and all below `end` is committed or aborted."""

        def is_there(answer: Any) -> bool:
            found = answer.topics[0].partitions[0]
            return not found.error_code and found.offset >= (end or 0)

        topics = [{"name": name, "partitions": [{"partition_index": partition, "timestamp": -1}]}]
        self.talk.wait("ListOffsets", 7, is_there, replica_id=-1, isolation_level=1, topics=topics)

    def batch(
        self, count: int, producer: tuple[int, int, int] = NOBODY, *, in_transaction: bool = False
    ) -> bytes:
        """Records of random shapes."""
        chance = self.chance
        builder = DefaultRecordBatchBuilder(2, chance.choice((0, 0, 1)), in_transaction, *producer, 1 << 30)
        for offset in range(count):
            key = chance.choice((None, b"", chance.randbytes(4)))
            value = chance.choice((None, b"", chance.randbytes(9))) if offset else bytes(300)
            headers = chance.choice(([], [], [("a", b"1"), ("ü", None), ("a", b"")]))
            builder.append(offset, NOW_MS + chance.randrange(1000), key, value, headers)
        return bytes(builder.build())

    def produce(self, what: str, data: bytes, index: int = 0, name: str | None = None, **more: Any) -> Any:
        topics = [{**self.topic(name), "partition_data": [{"index": index, "records": data}]}]
        values = {"acks": -1, "timeout": 10_000, "topic_data": topics} | more
        # From version 12 on, Kafka takes a batch as the beginning of a transaction of a newer protocol.
        return self.ask(what, "Produce", 0, 11 if "transactional_id" in more else 99, **values)

    def fetch(self, what: str, offset: int, index: int = 0, name: str | None = None, **more: Any) -> Any:
        wanted = {"partition": index, "fetch_offset": offset, "partition_max_bytes": 1 << 20}
        wanted |= more.pop("partition", {})
        topics = [{**self.topic(name), "partitions": [wanted]}]
        values = {"replica_id": -1, "max_wait": 300, "min_bytes": 1, "topics": topics} | more
        return self.ask(what, "Fetch", **values)

    def list_offsets(
        self, what: str, timestamp: int, index: int = 0, name: str | None = None, **more: Any
    ) -> Any:
        topics = [{**self.topic(name), "partitions": [{"partition_index": index, "timestamp": timestamp}]}]
        lowest = 7 if timestamp == -3 else 2 if more else 0
        return self.ask(what, "ListOffsets", lowest, replica_id=-1, topics=topics, **more)

    def offsets(
        self, offset: int, index: int = 0, name: str | None = None, note: str | None = ""
    ) -> list[Any]:
        """The topics of a commit."""
        one = {"partition_index": index, "committed_offset": offset, "committed_metadata": note}
        return [{**self.topic(name), "partitions": [one]}]

    def commit(
        self, what: str, topics: list[Any], member: str = "", epoch: int = -1, lowest: int = 0
    ) -> None:
        who = {"group_id": self.name, "member_id": member, "generation_id_or_member_epoch": epoch}
        self.ask(what, "OffsetCommit", lowest, topics=topics, **who)

    def committed(self, what: str, *, of_all: bool = False, lowest: int = 2, **more: Any) -> None:
        topics = None if of_all else [{"name": self.name, "partition_indexes": [0, 1]}]
        one = {"group_id": self.name, "topics": topics}
        self.ask(what, "OffsetFetch", lowest, groups=[one], **one, **more)

    def find_coordinator(self, key_type: int) -> None:
        self.ask(
            "its coordinator",
            "FindCoordinator",
            key_type,
            key=self.name,
            key_type=key_type,
            coordinator_keys=[self.name],
        )
