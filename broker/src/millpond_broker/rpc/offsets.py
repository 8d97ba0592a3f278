"""The gRPC handler of OffsetService: looking up the offsets of partitions.

A leader tells offsets only once it has confirmed that it still leads (rule 49). Each query has its own answer
or error. `rpc/server.py` registers the service.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Any, Final

import grpc

from millpond.v1 import offsets_pb2
from millpond.wire.errors import InvalidRequest, MillpondError
from millpond_broker.broker import Broker
from millpond_broker.replication.partition import Key
from millpond_broker.rpc.calls import unary
from millpond_broker.rpc.convert import error_detail
from millpond_broker.rpc.gate import topics_admitted

QUERIES_MAX: Final = 20_000
"""The maximum number of queries in one request; it is higher than the number of partitions on a broker."""


WRITTEN_MAX: Final = 200
"""How many offsets in one request have their write times looked up. Further ones get no answer."""


class OffsetService:
    """Looks up the start and end offsets of partitions, and offsets by timestamp."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker

    def handlers(self) -> dict[str, grpc.RpcMethodHandler[Any, Any]]:
        """Return the gRPC handlers by method name."""
        return {"ListOffsets": unary(offsets_pb2.ListOffsetsRequest, self._list_offsets)}

    async def _list_offsets(self, request: offsets_pb2.ListOffsetsRequest) -> offsets_pb2.ListOffsetsResponse:
        if len(request.queries) > QUERIES_MAX:
            raise InvalidRequest(reason=f"{len(request.queries)} queries exceed the limit of {QUERIES_MAX}")
        refused = await self._admit_and_confirm(request.queries)
        answers = []
        written_left = WRITTEN_MAX
        for query in request.queries:
            error = refused.get((query.topic_id, query.partition))
            if error is not None:
                answers.append(offsets_pb2.PartitionOffsets(error=error_detail(error)))
                continue
            answers.append(await self._answer_query(query, max(0, written_left)))
            written_left -= len(query.written)
            await asyncio.sleep(0)  # a look-up by time decodes a batch: let other tasks run
        return offsets_pb2.ListOffsetsResponse(offsets=answers, broker_start=self._broker.start_number)

    async def _admit_and_confirm(
        self, queries: Iterable[offsets_pb2.OffsetQuery]
    ) -> dict[Key, MillpondError]:
        """Confirm that this broker still leads the queried partitions. Return the errors of those that the
        caller may not see, or whose end may be outdated (rule 24).
        """
        keys = dict.fromkeys((query.topic_id, query.partition) for query in queries)
        admit = topics_admitted()
        refused = {}
        for key in keys:
            topic_id, _ = key
            try:
                if admit is not None:
                    admit(topic_id)
                self._broker.check_running()
            except MillpondError as error:
                refused[key] = error
        admitted = [key for key in keys if key not in refused]
        if not admitted:
            return refused
        return refused | await self._broker.confirmations().confirm(admitted)

    async def _answer_query(
        self, query: offsets_pb2.OffsetQuery, written_max: int
    ) -> offsets_pb2.PartitionOffsets:
        """Answer the query for one partition, with the write times of at most `written_max` offsets."""
        timestamp = query.timestamp if query.HasField("timestamp") else None
        try:
            key = query.topic_id, query.partition
            end_of_earlier = None
            if query.HasField("earlier_than"):
                end_of_earlier = await self._broker.end_of_earlier(*key, query.earlier_than)
            next_offset = self._next_offset_of(query)
            await self._broker.preload(*key, timestamp, next_offset)
            next_offset = self._next_offset_of(query)  # the wait may have outlasted a leadership
            stable, offset = self._broker.offsets(*key, timestamp, is_committed=True)
            bounds = stable
            if query.uncommitted:
                bounds, offset = self._broker.offsets(*key, timestamp)
            else:
                self._broker.transactions().check_sure(*key)
            counter = self._broker.counter(*key)
            waiting_ms = records = next_record = None
            if next_offset is not None:
                waiting_ms, records, next_record = counter.waiting(next_offset)
            if query.HasField("shift"):
                position = stable.log_start if next_offset is None else max(0, next_offset)
                offset = counter.shifted(position, query.shift)
            replica_ends = None
            if query.with_replicas:
                replica_ends = self._broker.topics().replica_ends(*key)
            size_bytes, total, is_estimate = None, None, False
            if query.with_size:
                size_bytes = self._broker.topics().size_bytes(*key)
                total, is_estimate = counter.total()
            # Each offset in the answer comes with its leader epoch (rule 3).
            reported = [bounds.log_start, bounds.high_watermark]
            if offset is not None:
                reported.append(offset)
            epochs = self._broker.topics().epochs_at(*key, reported)
        except MillpondError as error:
            return offsets_pb2.PartitionOffsets(error=error_detail(error))
        return offsets_pb2.PartitionOffsets(
            log_start=bounds.log_start,
            high_watermark=bounds.high_watermark,
            log_end=bounds.log_end,
            offset=offset,
            waiting_ms=waiting_ms,
            written=[self._write_times(query, written) for written in query.written[:written_max]],
            waiting_records=records,
            last_stable=stable.high_watermark,
            replica_ends=replica_ends,
            held_records=counter.held(),
            next_record=next_record,
            size_bytes=size_bytes,
            records=total,
            is_estimate=is_estimate,
            epochs=epochs,
            end_of_earlier=end_of_earlier,
            diverged_at=None if next_offset == query.next_offset else next_offset,
        )

    def _next_offset_of(self, query: offsets_pb2.OffsetQuery) -> int | None:
        """Return where the reader of a query continues: earlier, if the log has lost what it has read."""
        if not query.HasField("next_offset"):
            return None
        if not query.HasField("leader_epoch"):
            return query.next_offset
        topics = self._broker.topics()
        return topics.resumed_at(query.topic_id, query.partition, query.next_offset, query.leader_epoch)

    def _write_times(self, query: offsets_pb2.OffsetQuery, offset: int) -> offsets_pb2.WrittenTimes:
        batch = self._broker.metrics.recent.find((query.topic_id, query.partition), offset)
        if batch is None:
            return offsets_pb2.WrittenTimes()
        return offsets_pb2.WrittenTimes(
            received_ms=batch.received_ms,
            appended_us=round(1e6 * batch.appended_s),
            acknowledged_us=round(1e6 * batch.acknowledged_s),
        )
