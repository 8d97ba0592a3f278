"""The gRPC KeyService, which reads and writes single keys of topics with a key index.

Commands to the owners of jobs travel on the same stream. This module validates and converts the messages, and
applies rights and quotas to each partition's calls, so that a refusal leaves the others served.
`keys/stream.py` serves the calls, and `rpc/server.py` registers the service.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import grpc

from millpond._streams.message_writer import Messages
from millpond.v1 import keys_pb2 as pb
from millpond.wire.errors import BrokerNotReady, InvalidRequest, MillpondError
from millpond.wire.keys import (
    KEEPS_EXPIRY,
    MESSAGE_CALLS_MAX,
    ROUND_WRITES_MAX,
    ROUNDS_MAX,
    KeyResult,
    KeyWrite,
)
from millpond.wire.needs import need_of
from millpond.wire.records.header import KEYED_ID_MIN
from millpond_broker.access.context import current
from millpond_broker.broker import Broker
from millpond_broker.core.access.rules import Operation
from millpond_broker.core.keys.writes import Round
from millpond_broker.core.schedules.requests import TTL_MS_MAX
from millpond_broker.jobs.commands import Right, submit
from millpond_broker.keys.stream import Calls, KeySession
from millpond_broker.rpc.calls import MESSAGE_BYTES_MAX, Context, bidi
from millpond_broker.rpc.convert import error_detail
from millpond_broker.rpc.direct_port import DirectPort
from millpond_broker.rpc.gate import READ_RATE, WRITE_RATE, Gate, gate
from millpond_broker.rpc.produce import DELAY_SECONDS_MAX
from millpond_broker.rpc.streams import Stream

CALL_BYTES: Final = 32
"""What each read and write counts against a quota, besides its key and value."""


class KeyService:
    """Passes reads and writes to a `KeySession`, within the caller's rights and quotas."""

    def __init__(self, broker: Broker, direct: DirectPort | None) -> None:
        self._broker = broker
        self._direct = direct

    def handlers(self) -> dict[str, grpc.RpcMethodHandler[Any, Any]]:
        """Return the methods by name."""
        return {"Use": bidi(self._use)}

    async def _use(self, context: Context) -> None:
        async with self._broker.key_stream() as session:
            call_gate = gate()
            stream = Stream(
                context,
                session,
                pb.KeyRequest,
                partial(_take, self._broker, session, call_gate),
                _responses(session, call_gate),
                direct=self._direct,
                greets=True,
                bytes_max=MESSAGE_BYTES_MAX,
            )
            await stream.serve()


def _take(
    broker: Broker, session: KeySession, call_gate: Gate | None, request: pb.KeyRequest
) -> float | None:
    """Serve a request. Return for how long the caller's quotas hold back the next one."""
    _check_limits(request)
    current().traffic.batches_in += len(request.writes) + len(request.commands)
    session.cancel(request.cancel)
    if request.ping:
        session.ping()
    for group in request.reads:
        calls = Calls(group.topic_id, group.partition, group.first_id, len(group.reads))
        if call_gate is None or _admit(session, call_gate, calls, group.ByteSize(), Operation.VIEW):
            session.read(calls, map(_decode_read, group.reads))
    for commands in request.commands:
        calls = Calls(commands.topic_id, commands.partition, commands.first_id, len(commands.commands))
        if call_gate is None or _admit(
            session, call_gate, calls, commands.ByteSize(), Operation.VIEW, rate=WRITE_RATE
        ):
            session.command(calls, partial(_submit, broker, call_gate, commands))
    for round_ in request.writes:
        writes = [_decode_write(write) for write in round_.writes]
        # A round has either writes, or the number of earlier writes whose results were `lost` (rule K4).
        calls = Calls(round_.topic_id, round_.partition, round_.first_id, len(writes) or round_.lost)
        if call_gate is not None:
            needs = [Operation.WRITE]
            if any(write.if_version is not None for write in writes):
                needs.append(Operation.READ)  # a conflict shows the value
            if not _admit(session, call_gate, calls, round_.ByteSize(), *needs):
                continue
        if writes:
            session.write(calls, Round(round_.writer_id, round_.round), writes)
        else:
            session.resolve(calls, Round(round_.writer_id, round_.round))
    if call_gate is None:
        return None
    return _quota_pause(call_gate, request)


def _quota_pause(call_gate: Gate, request: pb.KeyRequest) -> float | None:
    """Return how long to wait before the next request, by the quotas that this one has used."""
    meter = call_gate.caller.meter
    if meter is None:
        return None
    kinds = (READ_RATE, request.reads), (WRITE_RATE, request.writes), (WRITE_RATE, request.commands)
    used_rates = [rate for rate, calls in kinds if calls]
    seconds = max(map(meter.wait_seconds, used_rates), default=0.0)
    if seconds > DELAY_SECONDS_MAX:
        return None  # the next request is read at once, so that `_admit` can refuse it with the reason
    return seconds


def _submit(
    broker: Broker, call_gate: Gate | None, commands: pb.JobCommands, deliver: Callable[[KeyResult], None]
) -> None:
    jobs = broker.job_owners().find(commands.topic_id, commands.partition)
    caller = None if call_gate is None else _JobRights(call_gate)
    for call_id, command in enumerate(commands.commands, commands.first_id):
        submit(jobs, call_id, command, caller, deliver)


class _JobRights:
    """Checks the rights for commands to the owners of jobs. Implements `Caller` of `jobs/commands.py`.

    A command needs the rights that the same act needs without an owner (rule J8).
    """

    def __init__(self, call_gate: Gate) -> None:
        self._gate = call_gate

    def check_state(self, topic_id: bytes, *, erases: bool) -> None:
        if erases:
            self._gate.admit_topic(topic_id, Operation.ADMINISTER)
        self._gate.admit_topic(topic_id, Operation.WRITE)
        self._gate.admit_topic(topic_id, Operation.READ)

    def check_queue(self, right: Right, name: str) -> None:
        if right in ("start", "send"):
            self._gate.admit_names(name, Operation.WRITE)
        elif right == "consume":
            self._gate.admit_names(name, Operation.READ, Operation.READ)
        else:
            self._gate.admit_names(name, Operation.READ, Operation.ADMINISTER)


def _check_limits(request: pb.KeyRequest) -> None:
    """Raise InvalidRequest if a request has too many calls, an empty group of them, or an invalid number."""
    count = 0
    for group in request.reads:
        count += _checked_size(group.first_id, len(group.reads))
    for commands in request.commands:
        count += _checked_size(commands.first_id, len(commands.commands))
    for round_ in request.writes:
        count += _checked_size(round_.first_id, len(round_.writes) + round_.lost, ROUND_WRITES_MAX)
        is_out_of_range = round_.writer_id >= KEYED_ID_MIN or round_.round >= ROUNDS_MAX
        is_ambiguous = round_.lost and round_.writes
        if is_out_of_range or is_ambiguous:
            raise InvalidRequest(reason=f"round {round_.round} of writer {round_.writer_id} is not valid")
    if count > MESSAGE_CALLS_MAX or len(request.cancel) > MESSAGE_CALLS_MAX:
        raise InvalidRequest(reason=f"a message may have up to {MESSAGE_CALLS_MAX} reads and writes")


def _checked_size(first_id: int, size: int, size_max: float = math.inf) -> int:
    """Return the size of one partition's calls. Raises InvalidRequest."""
    if not 0 < size <= size_max:
        raise InvalidRequest(reason=f"a partition needs at least one read, or 1 to {ROUND_WRITES_MAX} writes")
    if first_id >= KEYED_ID_MIN:
        raise InvalidRequest(reason="the id of a read or write must be below 2**62")
    return size


def _admit(
    session: KeySession,
    call_gate: Gate,
    calls: Calls,
    size_bytes: int,
    *needs: Operation,
    rate: str | None = None,
) -> bool:
    """Return whether the caller may make these calls now, and refuse them in the session if not.

    The caller needs the right for each of the `needs`, and must be within the quota of each. The calls count
    against the quota of the first. If `rate` is given, it is the only quota that matters.
    """
    try:
        for operation in needs:
            call_gate.admit_topic(calls.topic_id, operation)
        meter = call_gate.caller.meter
        if meter is not None:
            if rate is None:
                rates = [WRITE_RATE if operation is Operation.WRITE else READ_RATE for operation in needs]
            else:
                rates = [rate]
            for needed_rate in rates:
                if meter.wait_seconds(needed_rate) > DELAY_SECONDS_MAX:
                    raise BrokerNotReady(reason=meter.why_held_back(needed_rate))
            meter.take(rates[0], size_bytes + CALL_BYTES * calls.size)
    except MillpondError as error:
        session.refuse(calls, error)
        if needs[0] is Operation.WRITE:
            session.count_refusal(calls.topic_id, error)
        return False
    return True


def _decode_read(read: pb.KeyRead) -> tuple[bytes, int | None, bool]:
    unless_version = read.unless_version if read.HasField("unless_version") else None
    return read.key, unless_version, read.awaits_job


def _decode_write(write: pb.KeyWrite) -> KeyWrite:
    if write.ttl_ms > TTL_MS_MAX:
        raise InvalidRequest(reason=f"a time to live of {write.ttl_ms} ms is more than a hundred years")
    value = write.value if write.HasField("value") else None
    if not write.HasField("if_version"):
        return KeyWrite(write.key, value, None, write.ttl_ms, None, need_of(write.need))
    after_write = write.if_version_after_write if write.HasField("if_version_after_write") else None
    ttl_ms = KEEPS_EXPIRY if write.keeps_expiry else write.ttl_ms
    return KeyWrite(write.key, value, write.if_version, ttl_ms, after_write, need_of(write.need))


def _responses(session: KeySession, call_gate: Gate | None) -> Messages:
    traffic = current().traffic
    while True:
        if session.has_response:
            results = session.take()
            meter = None if call_gate is None else call_gate.caller.meter
            size_bytes = sum(len(result.value) for result in results)
            traffic.bytes_out += size_bytes
            if meter is not None:
                meter.take(READ_RATE, size_bytes)
            yield _encode_response(results)
        if session.has_response:
            session.wake()  # values take time to read, so others get a turn between two responses
        elif session.has_ended:
            return
        yield None


def _encode_response(results: list[KeyResult]) -> bytes:
    response = pb.KeyResponse()
    add = response.results.add
    for result in results:
        added = add(id=result.id, outcome=int(result.outcome), value=result.value)
        if result.version or result.more or result.expires_ms:
            added.version = result.version
            added.more = result.more
            added.expires_ms = result.expires_ms
        if result.error is not None:
            added.error.CopyFrom(error_detail(result.error))
    return response.SerializeToString()
