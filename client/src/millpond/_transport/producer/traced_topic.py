"""`BoundTopic` for clients that trace messages. Without tracing, producers use the plain one."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import datetime
from functools import partial
from typing import Any, TypeVar

from millpond._core.cluster_view import ClusterView
from millpond._core.durations import Duration
from millpond._core.producer.accumulator import Partitioner, headers_of
from millpond._core.producer.batch import PendingBatch
from millpond._core.serdes import Encode
from millpond._core.tracing import OpenSpan, Tracer, reason_of
from millpond._transport.producer.delivery import SendResult
from millpond._transport.producer.pipeline import Pipeline
from millpond._transport.producer.topic import BoundTopic, HeadersLike, Where
from millpond.wire.errors import MillpondError, PartialDelivery
from millpond.wire.record import NO_HEADERS, Headers

K = TypeVar("K")
V = TypeVar("V")


class TracedTopic(BoundTopic[K, V]):
    """Records a span for each record, from the call that sends it until its acknowledgement or failure."""

    def __init__(
        self,
        pipeline: Pipeline,
        name: str,
        key_encode: Encode | None,
        value_encode: Encode | None,
        tracer: Tracer,
    ) -> None:
        self._tracer = tracer
        super().__init__(pipeline, name, key_encode, value_encode)
        self._has_fast_path = False  # its spans end with batches of the sender

    def follow_view(self, view: ClusterView) -> None:
        super().follow_view(view)
        self._hot_allowed = False  # each record may get a header

    def record(
        self,
        value: V | None,
        key: K | None,
        headers: HeadersLike | None,
        timestamp: int | datetime | None,
    ) -> tuple[bytes | None, bytes | None, Headers, int | None]:
        value_bytes, key_bytes, had, at = super().record(value, key, headers, timestamp)
        return value_bytes, key_bytes, self._tracer.sent(had), at

    def add(
        self,
        value: bytes | None,
        key: bytes | None,
        headers: Headers,
        partition: int | Partitioner | None,
        timestamp: int | None,
        *,
        granted_bytes: int = 0,
    ) -> tuple[PendingBatch, int]:
        batch, index = super().add(value, key, headers, partition, timestamp, granted_bytes=granted_bytes)
        if (span := self._tracer.begun(headers)) is not None:
            batch.waiters[partial(self._end_span, span, batch, index)] = None
        return batch, index

    def _end_span(self, span: OpenSpan, batch: PendingBatch, index: int) -> None:
        try:
            ack = batch.ack(index)
        except MillpondError as error:
            span.end(reason_of(error), topic=self.name, partition=batch.queue.partition)
        else:
            span.end(topic=self.name, partition=ack.partition, offset=ack.offset)

    async def send_many(
        self,
        values: Iterable[V | None],
        *,
        keys: Iterable[K | None] | None = None,
        headers: Iterable[HeadersLike | None] | None = None,
        timestamps: Iterable[int | datetime] | int | datetime | None = None,
        partition: Where | None = None,
        idempotency_key: str | None = None,
        timeout: Duration | None = None,
    ) -> SendResult:
        values = list(values)
        given = [NO_HEADERS] * len(values) if headers is None else [headers_of(each) for each in headers]
        # A call with a key is told from others by its records, and empty headers are part of these.
        is_as_it_was = idempotency_key is not None and headers is not None and not any(given)
        had = given if is_as_it_was else [self._tracer.sent(each) for each in given]
        spans = {
            index: span for index, each in enumerate(had) if (span := self._tracer.begun(each)) is not None
        }
        errors: dict[int, str] = {}
        result: SendResult | None = None
        try:
            result = await super().send_many(
                values,
                keys=keys,
                headers=had if headers is not None or any(had) else None,
                timestamps=timestamps,
                partition=partition,
                idempotency_key=idempotency_key,
                timeout=timeout,
            )
        except PartialDelivery as partial_:
            result = partial_.result
            errors = {index: reason_of(error) for index, error in partial_.failed.items()}
            raise
        except BaseException as error:  # also a cancellation: the span says so, and it is raised again
            errors = dict.fromkeys(spans, reason_of(error))
            raise
        finally:
            for index, span in spans.items():
                place: dict[str, Any] = {"topic": self.name}
                if result is not None and result.offsets[index] >= 0:
                    place |= {"partition": result.partitions[index], "offset": result.offsets[index]}
                span.end(errors.get(index, ""), **place)
        return result
