"""A `BoundTopic` that traces its records.

`Producer` uses it only if the client has a tracer, so that other producers pay nothing for tracing.
"""

from __future__ import annotations

from collections.abc import Iterable
from datetime import datetime
from functools import partial
from typing import Any, TypeVar

from millpond._core.producer.accumulator import Partitioner, R
from millpond._core.producer.batch import PendingBatch
from millpond._core.tracing import OpenSpan, Tracer, reason_of
from millpond._serde.serdes import Encode
from millpond._transport.producer.delivery import SendResult
from millpond._transport.producer.pipeline import Pipeline
from millpond._transport.producer.topic import BoundTopic, HeadersLike, Where
from millpond.wire.durations import Duration
from millpond.wire.errors import MillpondError, PartialDelivery
from millpond.wire.records.record import NO_HEADERS, Headers, headers_of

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
        self._has_fast_path = False  # a span ends with its batch, and the fast path has none

    def record(
        self,
        value: V | None,
        key: K | None,
        headers: HeadersLike | None,
        timestamp: int | datetime | None,
    ) -> tuple[bytes | None, bytes | None, Headers, int | None]:
        value_bytes, key_bytes, checked_headers, timestamp_ms = super().record(value, key, headers, timestamp)
        return value_bytes, key_bytes, self._tracer.sent(checked_headers), timestamp_ms

    def _append(  # noqa: PLR0917 - as in the base class
        self,
        receipt: R,
        value: Any,
        key: Any,
        headers: Any,
        partition: int | Partitioner | None,
        timestamp: Any,
        granted_bytes: int | None,
    ) -> R:
        if granted_bytes is None:
            value, key, headers, timestamp = self.record(value, key, headers, timestamp)
        super()._append(receipt, value, key, headers, partition, timestamp, granted_bytes or 0)
        if headers is not NO_HEADERS and (span := self._tracer.begun(headers)) is not None:
            batch, index = receipt._batch, receipt._index  # noqa: SLF001 - the base class has just set them
            batch.waiters[partial(self._end_span, span, batch, index)] = None
        return receipt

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
        if headers is None:
            given = [NO_HEADERS] * len(values)
        else:
            given = [headers_of(record_headers) for record_headers in headers]
        has_only_empty_headers = headers is not None and not any(given)
        if idempotency_key is not None and has_only_empty_headers:
            # A repeated call is recognised by a checksum of its records, which includes a column of empty
            # headers. With trace headers added, `IdempotencyKey.of` would leave that column out.
            traced = given
        else:
            traced = [self._tracer.sent(record_headers) for record_headers in given]
        spans: dict[int, OpenSpan] = {}
        for index, record_headers in enumerate(traced):
            if (span := self._tracer.begun(record_headers)) is not None:
                spans[index] = span
        has_headers = headers is not None or any(traced)
        errors: dict[int, str] = {}
        result: SendResult | None = None
        try:
            result = await super().send_many(
                values,
                keys=keys,
                headers=traced if has_headers else None,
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
