"""The gRPC handlers of ScheduleService: delayed and recurring messages.

This module converts the messages, and checks rights, quotas and schemas. `schedules/coordinator.py` serves
the calls, and `rpc/server.py` registers the service.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import cache, partial
from itertools import compress
from typing import Any, Final

import grpc

from millpond.v1 import schedules_pb2 as pb
from millpond.wire.errors import Forbidden, InvalidRecord, InvalidRequest, MillpondError
from millpond.wire.needs import need_of
from millpond.wire.records.batch import Producer, encode_batch
from millpond.wire.schedules import CANCELLED_MAX
from millpond_broker.access.authorizer import permission_for_topic
from millpond_broker.broker import Broker
from millpond_broker.core.access.rules import CLUSTER, Operation
from millpond_broker.core.metadata.key_writers import SDK
from millpond_broker.core.schedules.messages import NORMAL
from millpond_broker.core.schedules.requests import NewMessage
from millpond_broker.core.transactions.machine import EPOCH_MAX
from millpond_broker.rpc.calls import MESSAGE_BYTES_MAX, unary
from millpond_broker.rpc.convert import error_detail
from millpond_broker.rpc.gate import WRITE_RATE, gate, meter, topics_admitted
from millpond_broker.schedules.coordinator import Guard, Listed, RefusedMessage

SEQUENCE_MAX: Final = (1 << 31) - 1
LISTED_BYTES_MAX: Final = 24 << 20
"""The most bytes of messages in a listing with values, which has to fit in one response."""


class ScheduleService:
    """Schedules, cancels and lists messages that enter their topic later."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker

    def handlers(self) -> dict[str, grpc.RpcMethodHandler[Any, Any]]:
        """Return the gRPC handlers by method name."""
        return {
            "Schedule": unary(pb.ScheduleRequest, self._schedule, MESSAGE_BYTES_MAX),
            "ScheduleInTransaction": unary(
                pb.ScheduleRequest, self._schedule_in_transaction, MESSAGE_BYTES_MAX
            ),
            "Cancel": unary(pb.CancelScheduledRequest, self._cancel),
            "Find": unary(pb.FindScheduledRequest, self._find),
            "List": unary(pb.ListScheduledRequest, self._list),
            "Scan": unary(pb.ScanScheduledRequest, self._scan),
        }

    async def _schedule_in_transaction(self, request: pb.ScheduleRequest) -> pb.ScheduleResponse:
        if not 0 <= request.producer_epoch <= EPOCH_MAX:
            raise InvalidRequest(reason=f"the epoch of a transaction must be from 0 to {EPOCH_MAX}")
        return await self._schedule(request, is_staged=True)

    async def _schedule(self, request: pb.ScheduleRequest, *, is_staged: bool = False) -> pb.ScheduleResponse:
        """Schedule the messages of a request, or with `is_staged` stage them in a transaction. If one message
        is refused, the response names it, and none is scheduled.
        """
        if request.producer_id < 0 or not 0 <= request.sequence <= SEQUENCE_MAX:
            raise InvalidRequest(reason="the producer id and the sequence must be at least 0")
        quota = meter()
        if quota is not None:
            if seconds := quota.wait_seconds(WRITE_RATE):
                await asyncio.sleep(seconds)
            quota.take(WRITE_RATE, request.ByteSize())
        producer = Producer(request.producer_id, request.producer_epoch if is_staged else 0, request.sequence)
        forbidden = _first_forbidden(request)
        if forbidden is not None:
            return self._refusal(request, *forbidden)
        messages = [_new_message(message, is_staged=is_staged) for message in request.messages]
        checks = self._broker.record_checks()
        key_writers = self._broker.key_writers()
        for position, message in enumerate(request.messages):
            # A topic that this broker does not know yet gets UnknownTopic, after which a restore tries again.
            has_generated_id = message.generated_id and message.topic_id in self._broker.metadata().topics
            if has_generated_id and (is_staged or not self._is_restored(message.topic_id)):
                refusal = InvalidRequest(reason="only a restore can give a message a generated id")
                return self._refusal(request, position, refusal)
            is_checked = message.HasField("value") and checks.are_needed(message.topic_id)
            try:
                if is_checked and not self._is_restored(message.topic_id):
                    batch = encode_batch([message.value], 0).data
                    await checks.check(message.topic_id, bytes(batch))
                if message.HasField("key"):
                    await key_writers.check(message.topic_id, SDK, [message.key])
            except InvalidRecord as error:
                return self._refusal(request, position, error)
        schedules = self._broker.schedules()
        try:
            if is_staged:
                ids = await schedules.stage(request.partition, producer, messages, _ownership_guard())
            else:
                ids = await schedules.schedule(request.partition, producer, messages, _ownership_guard())
        except RefusedMessage as refused:
            return self._refusal(request, refused.position, refused.error)
        return pb.ScheduleResponse(scheduled=[pb.ScheduledId(**scheduled._asdict()) for scheduled in ids])

    def _refusal(
        self, request: pb.ScheduleRequest, position: int, error: MillpondError
    ) -> pb.ScheduleResponse:
        """Return the response that refuses the message at `position`. The client sends the others again."""
        self._broker.count_refusal(request.messages[position].topic_id, error)
        return pb.ScheduleResponse(refused=position, error=error_detail(error))

    def _is_restored(self, topic_id: bytes) -> bool:
        """Whether a message comes from a backup: its topic is being restored or mirrored, and the caller is
        an administrator. It is not checked again, since it may have been accepted under an earlier schema.
        """
        image = self._broker.metadata()
        topic = image.topics.get(topic_id)
        call_gate = gate()
        is_administrator = call_gate is None or call_gate.caller.decide(Operation.ADMINISTER, CLUSTER).allowed
        is_restoring = topic is not None and topic.config.restoring > 0
        return (is_restoring or image.role.is_standby) and is_administrator

    async def _cancel(self, request: pb.CancelScheduledRequest) -> pb.CancelScheduledResponse:
        cancel = partial(
            self._broker.schedules().cancel,
            request.partition,
            request.topic_id,
            repeated=request.repeated,
            guard=_ownership_guard(),
            if_version=request.if_version,
        )
        if not request.ids:
            return pb.CancelScheduledResponse(cancelled=await cancel(request.id))
        if request.id or len(request.ids) > CANCELLED_MAX:
            raise InvalidRequest(reason=f"a cancellation needs either an id, or up to {CANCELLED_MAX} ids")
        outcomes = await asyncio.gather(*map(cancel, request.ids), return_exceptions=True)
        for outcome in outcomes:
            if isinstance(outcome, BaseException) and not isinstance(outcome, Forbidden):
                raise outcome
        cancelled = compress(request.ids, [outcome is True for outcome in outcomes])
        return pb.CancelScheduledResponse(cancelled_ids=cancelled)

    async def _list(self, request: pb.ListScheduledRequest) -> pb.ListScheduledResponse:
        listing = await self._broker.schedules().list(request.topic_id, request.limit, request.partitions)
        if request.values and sum(listed.message.size_bytes for listed in listing) > LISTED_BYTES_MAX:
            raise InvalidRequest(reason=f"these messages have over {LISTED_BYTES_MAX} bytes; ask for fewer")
        messages = [_scheduled_message(listed, has_value=request.values) for listed in listing]
        return pb.ListScheduledResponse(messages=messages)

    async def _scan(self, request: pb.ScanScheduledRequest) -> pb.ScanScheduledResponse:
        image = self._broker.metadata()
        call_gate = gate()

        @cache
        def is_wanted(topic_id: bytes) -> bool:
            if request.topic_id and request.topic_id != topic_id:
                return False
            topic = image.topics.get(topic_id)
            if topic is None:
                return False
            if call_gate is None:
                return True
            return call_gate.caller.decide(*permission_for_topic(image, Operation.VIEW, topic)).allowed

        if request.HasField("recent"):
            return await self._scan_recent(request, is_wanted)
        scanned, has_more = await self._broker.schedules().scan(
            tuple(request.after) or None, is_wanted, request.limit, request.partitions
        )
        messages = [
            pb.ScannedMessage(
                topic_id=listed.message.topic_id,
                position=position,
                message=_scheduled_message(listed, has_value=request.values),
            )
            for position, listed in scanned.items()
        ]
        return pb.ScanScheduledResponse(messages=messages, has_more=has_more)

    async def _scan_recent(
        self, request: pb.ScanScheduledRequest, is_wanted: Callable[[bytes], bool]
    ) -> pb.ScanScheduledResponse:
        if request.after or not request.partitions:
            raise InvalidRequest(reason="a scan of recent messages needs partitions, and takes no position")
        ends = {each: end for each, end in sorted(request.recent.ends.items()) if each in request.partitions}
        since_ms = max(0, request.recent.since_ms)
        found, rest = await self._broker.schedules().scan_recent(ends, since_ms, is_wanted, request.limit)
        messages = [
            pb.ScannedMessage(
                topic_id=listed.message.topic_id, message=_scheduled_message(listed, has_value=request.values)
            )
            for listed in found
        ]
        return pb.ScanScheduledResponse(messages=messages, has_more=bool(rest), ends=rest)

    async def _find(self, request: pb.FindScheduledRequest) -> pb.FindScheduledResponse:
        listed = await self._broker.schedules().find(request.partition, request.topic_id, request.id)
        if listed is None:
            return pb.FindScheduledResponse()
        return pb.FindScheduledResponse(message=_scheduled_message(listed, has_value=True))


def _first_forbidden(request: pb.ScheduleRequest) -> tuple[int, MillpondError] | None:
    """Return the position of the first message to whose topic the caller may not write, and the error."""
    admit = topics_admitted()
    if admit is None:
        return None
    for position, message in enumerate(request.messages):
        try:
            admit(message.topic_id)
        except MillpondError as error:
            return position, error
    return None


def _ownership_guard() -> Guard:
    """Return the check of whether the caller may replace or cancel a message; None if it always may."""
    call_gate = gate()
    return None if call_gate is None else call_gate.check_scheduled


def _new_message(message: pb.MessageToSchedule, *, is_staged: bool) -> NewMessage:
    call_gate = gate()
    owner = "" if call_gate is None else call_gate.caller.name
    if message.HasField("owner") and not is_staged:
        owner = message.owner  # `Gate.check_scheduled` decides whether the caller may name another owner
    when = message.WhichOneof("when")
    times = message.cron  # empty if unset
    ttl_ms = None
    if when == "expiring_cron":
        times = message.expiring_cron.times
        ttl_ms = message.expiring_cron.ttl_ms
    return NewMessage(
        message.topic_id,
        message.value if message.HasField("value") else None,
        message.key if message.HasField("key") else None,
        tuple((header.name, header.value) for header in message.headers),
        message.id,
        message.priority if message.HasField("priority") else NORMAL,
        message.at_ms if when == "at_ms" else None,
        message.delay_ms if when == "delay_ms" else None,
        times.expression,
        times.timezone,
        is_cancellation=when == "cancel",
        ttl_ms=ttl_ms,
        owner=owner,
        delayed_at_ms=message.delayed_at_ms,
        generated_id=message.generated_id,
        need=need_of(message.need),
    )


def _scheduled_message(listed: Listed, *, has_value: bool) -> pb.ScheduledMessage:
    message = listed.message
    headers = message.produced_headers if has_value else ()
    cron = None
    if message.cron:
        cron = pb.CronTimes(expression=message.cron, timezone=message.timezone)
    return pb.ScheduledMessage(
        id=listed.id,
        due_ms=message.due_ms,
        key=message.key,
        size_bytes=message.size_bytes,
        cron=cron,
        priority=message.priority,
        reason=listed.reason,
        version=message.version,
        delayed_at_ms=message.delayed_at_ms,
        value=message.value if has_value else None,
        headers=[pb.ScheduledHeader(name=name, value=value) for name, value in headers],
    )
