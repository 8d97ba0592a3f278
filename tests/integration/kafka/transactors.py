"""A transactional producer that speaks Kafka's protocol by hand."""

from __future__ import annotations

from datetime import timedelta
from itertools import cycle

from aiokafka.record.default_records import DefaultRecordBatchBuilder
from aiokafka.record.memory_records import MemoryRecords
from kio.schema.errors import ErrorCode

from tests.integration.kafka.raw import part

OK = ErrorCode.none


class Transactor:
    """A transactional producer of partition 0 of a topic, which is also its transactional id."""

    def __init__(self, connections, topic, identity=(-1, -1)):
        self._connections = cycle(connections)
        self.topic = topic
        self.identity = identity

    def ask(self, *request, **fields):
        producer_id, epoch = self.identity
        known = {"transactional_id": self.topic, "producer_id": producer_id, "producer_epoch": epoch}
        known |= {f"v3_and_below_{name}": value for name, value in known.items()}
        return next(self._connections).ask(*request, **known | fields)

    def init(self, timeout_s=60):
        answer = self.ask(22, 4, "InitProducerId", transaction_timeout=timedelta(seconds=timeout_s))
        if answer.error_code is OK:
            self.identity = answer.producer_id, answer.producer_epoch
        return answer.error_code

    def add(self, partitions=(0,)):
        topics = (part(24, 3, "AddPartitionsToTxnTopic", name=self.topic, partitions=partitions),)
        answer = self.ask(24, 3, "AddPartitionsToTxn", v3_and_below_topics=topics)
        return answer.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code

    def produce(self, sequence, value, partition=0):
        """The fields of a Produce request."""
        builder = DefaultRecordBatchBuilder(2, 0, 1, *self.identity, sequence, 1 << 20)
        builder.append(0, 1_700_000_000_000, None, value, [])
        data = part(0, 9, "PartitionProduceData", index=partition, records=bytes(builder.build()))
        topics = (part(0, 9, "TopicProduceData", name=self.topic, partition_data=(data,)),)
        return {"acks": -1, "timeout": timedelta(seconds=10), "topic_data": topics}

    def write(self, sequence, value):
        answer = self.ask(0, 9, "Produce", **self.produce(sequence, value))
        found = answer.responses[0].partition_responses[0]
        return found.base_offset if found.error_code is OK else found.error_code

    def end(self, *, commit):
        return self.ask(26, 3, "EndTxn", committed=commit).error_code

    def fetch(self, *, committed):
        """The partition's part of the answer, and each record's value or each marker's key."""
        wanted = part(1, 4, "FetchPartition", partition=0, fetch_offset=0, partition_max_bytes=1 << 20)
        topics = (part(1, 4, "FetchTopic", topic=self.topic, partitions=(wanted,)),)
        limits = {"max_wait": timedelta(0), "min_bytes": 1, "max_bytes": 1 << 20}
        answer = self.ask(
            1, 4, "Fetch", replica_id=-1, isolation_level=int(committed), topics=topics, **limits
        )
        found = answer.responses[0].partitions[0]
        records, seen = MemoryRecords(found.records), []
        while (batch := records.next_batch()) is not None:
            assert batch.validate_crc()
            assert batch.is_transactional
            assert batch.producer_id == self.identity[0]
            seen += [record.key if batch.is_control_batch else record.value for record in batch]
        return found, seen

    def describe(self):
        return self.ask(65, 0, "DescribeTransactions", transactional_ids=(self.topic,)).transaction_states[0]
