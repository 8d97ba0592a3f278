"""The gRPC QueueService: worker streams, calls with receipts, and the administration of work queues.

This module validates and converts the messages, and applies the caller's quotas. A worker's stream is served
by `queues/worker_stream.py`, and all other calls by `queues/service.py`. `rpc/server.py` registers the
service.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from functools import partial
from itertools import groupby
from operator import attrgetter
from typing import Any, Final, TypeVar

import grpc

from millpond._streams.message_writer import Messages
from millpond.v1 import queues_pb2 as pb
from millpond.wire.errors import InvalidConfig, InvalidRequest, MillpondError
from millpond.wire.fair import checked_fair
from millpond.wire.key_rates import RATE_MAX, RATE_MIN
from millpond.wire.ranges import OFFSET_MAX, Range
from millpond.wire.records.batch import encode_batch
from millpond.wire.selections import Selection
from millpond_broker.access.context import current
from millpond_broker.broker import Broker
from millpond_broker.core.access.disclosure import Content
from millpond_broker.core.queues.administration import LISTED_MAX, Listed, State
from millpond_broker.core.queues.deferred.page import OTHER_REASONS, REASON_CHARACTERS_MAX, REASONS_MAX
from millpond_broker.core.queues.leases import Settled, Settlement, Terms, Verdict
from millpond_broker.core.queues.progress import Limit, awaits_operator
from millpond_broker.core.queues.selection import Action, Selected
from millpond_broker.core.transactions.log import Transaction
from millpond_broker.queues.flush_timer import AWAITED_MS, NEEDED_MS
from millpond_broker.queues.service import Queue, Wanted
from millpond_broker.queues.worker_leases import Leased
from millpond_broker.queues.worker_stream import (
    NOTHING,
    Start,
    WorkerOptions,
    WorkMessage,
    WorkSession,
    with_dead_letter_right,
)
from millpond_broker.rpc.calls import Context, bidi, unary
from millpond_broker.rpc.convert import error_detail
from millpond_broker.rpc.direct_port import DirectPort
from millpond_broker.rpc.gate import (
    admit_worker,
    gate,
    has_read,
    may_dead_letter,
    read_wait_seconds,
    reading_paced,
    sees,
)
from millpond_broker.rpc.streams import Stream
from millpond_broker.rpc.turnstile import Turnstile

_VERDICTS: Final = {
    pb.VERDICT_ACK: Verdict.ACK,
    pb.VERDICT_NACK: Verdict.NACK,
    pb.VERDICT_RELEASE: Verdict.RELEASE,
    pb.VERDICT_REJECT: Verdict.REJECT,
    pb.VERDICT_EXPIRE: Verdict.EXPIRE,
}


_OfQueue = (
    pb.DescribeWorkRequest
    | pb.ListWorkRequest
    | pb.FindWorkRequest
    | pb.CancelWorkRequest
    | pb.ChangeWorkRequest
    | pb.SelectWorkRequest
    | pb.ReceiveRequest
    | pb.SettleRequest
    | pb.ExtendRequest
    | pb.AcknowledgeInTransactionRequest
)
"""The requests that name a queue's partition by `group`, `topic_id` and `partition`."""

_ORDERS: Final = {pb.ORDER_NONE: "none", pb.ORDER_KEY: "key", pb.ORDER_STRICT: "strict"}
_ORDER_NUMBERS: Final = {name: number for number, name in _ORDERS.items()}
_STATES: Final = {
    pb.WORK_STATE_READY: State.READY,
    pb.WORK_STATE_LEASED: State.LEASED,
    pb.WORK_STATE_WAITING: State.WAITING,
    pb.WORK_STATE_DEAD: State.DEAD,
}
_STATE_NUMBERS: Final = {state: number for number, state in _STATES.items()} | {
    State.SETTLED: pb.WORK_STATE_SETTLED
}
_ACTIONS: Final[Mapping[int, Action]] = {
    pb.WORK_ACTION_PURGE: "purge",
    pb.WORK_ACTION_RETRY: "retry",
    pb.WORK_ACTION_SKIP: "skip",
}

PARTITIONS_MAX: Final = 128
"""The most partitions in one request."""
RECEIVED_MAX: Final = 10_000
"""The most messages in one response."""
WAIT_SECONDS_MAX: Final = 30.0
"""The longest wait of `Receive` for its first message. It is below the time limit of all unary calls."""
GATED_WAIT_SECONDS_MAX: Final = 2.0
"""The same limit for callers whose rights may be revoked meanwhile. Clients call again."""
LEASE_SECONDS_MAX: Final = 7 * 24 * 3600.0
"""The longest lease for which a caller with receipts can ask."""

PROCESS_CHARACTERS_MAX: Final = 100
"""The length to which the name of a worker's process is shortened, since overviews list all of them."""

T = TypeVar("T")
R = TypeVar("R")


class QueueService:
    """Serves the workers and the administrators of work queues."""

    def __init__(self, broker: Broker, direct: DirectPort | None) -> None:
        self._broker = broker
        self._direct = direct
        self._turnstile = Turnstile()

    def handlers(self) -> dict[str, grpc.RpcMethodHandler[Any, Any]]:
        """Return the methods by name."""
        return {
            "Work": bidi(self._work),
            "Describe": unary(pb.DescribeWorkRequest, self._describe),
            "List": unary(pb.ListWorkRequest, self._list),
            "Find": unary(pb.FindWorkRequest, self._find),
            "Cancel": unary(pb.CancelWorkRequest, self._cancel),
            "Change": unary(pb.ChangeWorkRequest, self._change),
            "Select": unary(pb.SelectWorkRequest, self._select),
            "ChangeSelected": unary(pb.ChangeSelectedRequest, self._change_selected),
            "Receive": unary(pb.ReceiveRequest, self._receive),
            "Settle": unary(pb.SettleRequest, self._settle),
            "Extend": unary(pb.ExtendRequest, self._extend),
            "AcknowledgeInTransaction": unary(
                pb.AcknowledgeInTransactionRequest, self._acknowledge_in_transaction
            ),
            "DescribeEach": unary(pb.DescribeEachRequest, self._describe_each),
            "FindEach": unary(pb.FindEachRequest, self._find_each),
        }

    async def _work(self, context: Context) -> None:
        async with self._broker.work_stream() as session:
            session.admit = admit_worker
            session.may_dead_letter = may_dead_letter
            session.hold.wait_seconds = reading_paced()
            client_id = current().client_id
            address = current().address
            stream = Stream(
                context,
                session,
                pb.WorkRequest,
                lambda request: _handle_work_request(session, request, client_id, address),
                _responses(session),
                direct=self._direct,
                turnstile=self._turnstile,
            )
            await stream.serve()

    # --- administrators -------------------------------------------------------------------------------

    async def _describe(self, request: pb.DescribeWorkRequest) -> pb.DescribeWorkResponse:
        end = request.end if request.HasField("end") else None
        described = await self._broker.queues().describe(_queue_of(request), end)
        reopenable = None
        if reopen := _decode_ranges(request.reopen):
            reopenable = await self._broker.queues().count_reopenable(_queue_of(request), reopen)
        topic = self._broker.metadata().topics.get(request.topic_id)
        shows_reasons = topic is not None and sees(Content.FAILURE_TEXTS, topic.name, request.group)
        settings = None
        if topic is not None and (stored := topic.queues.get(request.group)) is not None:
            settings = pb.DeliverySettings(paused=stored.is_paused, rate=stored.rate, fair=bool(stored.fair))
        return pb.DescribeWorkResponse(
            ready=described.ready,
            leased=described.leased,
            waiting=described.waiting,
            dead=described.dead,
            expired=described.expired,
            oldest_offset=described.oldest_offset,
            workers=[_encode_worker(worker, leased, terms) for worker, leased, terms in described.workers],
            reasons=described.reasons if shows_reasons else None,
            settled=described.finished,
            full=described.is_full,
            begun=described.has_begun,
            dead_here=described.dead_here,
            trimmed=described.is_trimmed,
            unjudged=described.unjudged,
            blocked_keys=described.blocked_keys,
            ordered=described.is_ordered,
            ttl_ms=described.ttl_ms,
            reopenable=reopenable,
            settings=settings,
        )

    async def _describe_each(self, request: pb.DescribeEachRequest) -> pb.DescribeEachResponse:
        return pb.DescribeEachResponse(responses=await _serve_each(self._describe, request.requests))

    async def _find_each(self, request: pb.FindEachRequest) -> pb.FindEachResponse:
        return pb.FindEachResponse(responses=await _serve_each(self._find, request.requests))

    async def _list(self, request: pb.ListWorkRequest) -> pb.ListWorkResponse:
        state = _STATES.get(request.state)
        if state is None:
            raise InvalidRequest(reason=f"state {request.state} is not supported")
        start = request.after + 1 if request.HasField("after") else 0
        queues = self._broker.queues()
        queue = _queue_of(request)
        leader_epoch = queues.leader_epoch(queue)
        listed = await queues.list_records(queue, state, start, request.limit, reason=request.reason)
        return pb.ListWorkResponse(messages=[_encode_listed(message, leader_epoch) for message in listed])

    async def _select(self, request: pb.SelectWorkRequest) -> pb.SelectWorkResponse:
        queues, queue = self._broker.queues(), _queue_of(request)
        leader_epoch = queues.leader_epoch(queue)
        limit = min(request.limit, LISTED_MAX)
        messages = list[pb.ListedWork]()
        counts, reasons = Counter[int](), Counter[str]()
        oldest = None
        async with aclosing(
            queues.select(queue, _decode_selection(request)._replace(limit=limit))
        ) as selected:
            async for found in selected:
                if limit:
                    messages.append(_encode_selected(found, leader_epoch))
                    if len(messages) == limit:
                        break
                    continue
                counts[_STATE_NUMBERS[found.state]] += 1
                if found.state is not State.DEAD and oldest is None:
                    oldest = found.listed.offset
                if reason := found.listed.reason[:REASON_CHARACTERS_MAX]:
                    reasons[reason if reason in reasons or len(reasons) < REASONS_MAX else OTHER_REASONS] += 1
        return pb.SelectWorkResponse(messages=messages, counts=counts, reasons=reasons, oldest_offset=oldest)

    async def _change_selected(self, request: pb.ChangeSelectedRequest) -> pb.ChangeSelectedResponse:
        action = _ACTIONS.get(request.action)
        if action is None:
            raise InvalidRequest(reason=f"action {request.action} is not supported")
        changed = await self._broker.queues().change_selected(
            _queue_of(request.selection),
            _decode_selection(request.selection)._replace(leader_epoch=_epoch_of(request)),
            action,
        )
        return pb.ChangeSelectedResponse(changed=changed)

    async def _find(self, request: pb.FindWorkRequest) -> pb.FindWorkResponse:
        if seconds := read_wait_seconds():
            await asyncio.sleep(seconds)
        queues = self._broker.queues()
        leader_epoch = queues.leader_epoch(_queue_of(request))
        found = await queues.find(_queue_of(request), request.key)
        if found is None:
            return pb.FindWorkResponse()
        message, located = found
        batch = encode_batch(
            [message.value], message.timestamp, keys=[message.key], headers=[message.headers]
        )
        response = pb.FindWorkResponse(
            state=_STATE_NUMBERS[located.state],
            message=_encode_listed(located.listed, leader_epoch),
            batches=bytes(batch.data),
            begun=located.has_begun,
            parked=located.is_parked,
            cancelled=located.is_cancelled,
            has_letters=queues.has_letters(request.topic_id),
        )
        has_read([response])
        return response

    async def _cancel(self, request: pb.CancelWorkRequest) -> pb.CancelWorkResponse:
        """Cancel the message at `offset`, or those at `offsets` that no worker can be holding."""
        if request.offsets:
            settled = await self._broker.queues().cancel_unheld(
                _queue_of(request), request.offsets, request.keys
            )
            return pb.CancelWorkResponse(settled=settled)
        wait_s = min(request.wait_ms / 1000, GATED_WAIT_SECONDS_MAX)
        outcome = await self._broker.queues().cancel(
            _queue_of(request), request.offset, wait_s, _epoch_of(request)
        )
        return pb.CancelWorkResponse(
            state=_STATE_NUMBERS[outcome.state], cancelled=outcome.is_cancelled, never_ran=outcome.never_ran
        )

    async def _change(self, request: pb.ChangeWorkRequest) -> pb.ChangeWorkResponse:
        settle = _decode_ranges(request.settle)
        reopen = _decode_ranges(request.reopen)
        if request.retry:
            if settle or reopen:
                raise InvalidRequest(reason="retry cannot be combined with settle or reopen")
            retried = await self._broker.queues().retry_now(_queue_of(request), request.retry)
            return pb.ChangeWorkResponse(retried=retried)
        async with self._broker.queues().keys.borrowed(_queue_of(request), request.borrowed_keys):
            changed = await self._broker.queues().change(
                _queue_of(request),
                settle,
                reopen,
                spares_redriven=request.spares_redriven,
                replaces_letters=request.replaces_letters,
                leader_epoch=_epoch_of(request),
            )
        return pb.ChangeWorkResponse(settled=changed.settled, reopened=changed.reopened)

    # --- receipts -------------------------------------------------------------------------------------

    async def _receive(self, request: pb.ReceiveRequest) -> pb.ReceiveResponse:
        admit_worker(request.topic_id, request.group)
        wait_seconds_max = WAIT_SECONDS_MAX if gate() is None else GATED_WAIT_SECONDS_MAX
        wanted = Wanted(
            min(request.messages_max, RECEIVED_MAX),
            min(request.lease_ms / 1000, LEASE_SECONDS_MAX),
            min(request.wait_ms / 1000, wait_seconds_max),
            request.redriven_only,
            may_dead_letter(request.topic_id, False),
        )
        if seconds := read_wait_seconds():
            await asyncio.sleep(seconds)
        receive = partial(self._broker.queues().receive, wanted=wanted)
        numbers = [request.partition, *request.others]
        _check_partition_count(len(numbers))
        queues = [_queue_of(request)._replace(number=number) for number in numbers]
        if request.others and not wanted.messages_max:
            has_more = True  # after an error too: a partition may have moved, so the client must look again
            with suppress(MillpondError):
                _, has_more = await _serve_first(receive, queues)
            return pb.ReceiveResponse(has_more=has_more)
        leased, has_more = await receive(queues[0])
        tried = 0
        with suppress(MillpondError):  # the client asks that partition next, and so gets its error
            while not leased and tried < len(request.others):
                leased, has_more = await receive(queues[tried + 1])
                tried += 1
        has_read(leased)
        return pb.ReceiveResponse(leased=map(_encode_leased, leased), has_more=has_more, tried=tried)

    async def _settle(self, request: pb.SettleRequest) -> pb.SettleResponse:
        settlements = [
            with_dead_letter_right(_decode_settlement(settlement), request.topic_id, may_dead_letter)
            for settlement in request.settlements
        ]
        if any(settlement.limit for settlement in settlements):
            raise InvalidRequest(reason="only workers can ask for slots")
        if request.begin:
            await self._broker.queues().begin(_queue_of(request), request.begin)
        settled = await self._broker.queues().settle(_queue_of(request), settlements)
        return pb.SettleResponse(settled=map(_encode_settled, settled))

    async def _extend(self, request: pb.ExtendRequest) -> pb.ExtendResponse:
        held = _decode_held(request.held)
        lease_s = min(request.lease_ms / 1000, LEASE_SECONDS_MAX)
        lost = await self._broker.queues().extend(_queue_of(request), held, lease_s)
        return pb.ExtendResponse(lost=_encode_ranges(lost))

    async def _acknowledge_in_transaction(
        self, request: pb.AcknowledgeInTransactionRequest
    ) -> pb.AcknowledgeInTransactionResponse:
        held = _decode_held(request.held)
        transaction = Transaction(request.producer_id, request.producer_epoch)
        lost = await self._broker.queues().join(_queue_of(request), transaction, held)
        return pb.AcknowledgeInTransactionResponse(lost=_encode_ranges(lost))


async def _serve_each(serve: Callable[[T], Coroutine[Any, Any, R]], requests: Sequence[T]) -> list[R]:
    """Serve the requests for several partitions concurrently. Raises the first error."""
    _check_partition_count(len(requests))
    async with _serving() as tasks:
        served = [tasks.create_task(serve(request)) for request in requests]
    return [task.result() for task in served]


async def _serve_first(serve: Callable[[T], Coroutine[Any, Any, R]], requests: Sequence[T]) -> R:
    """Serve requests concurrently until one has ended, and return its result."""
    async with _serving() as tasks:
        served = [tasks.create_task(serve(request)) for request in requests]
        await asyncio.wait(served, return_when=asyncio.FIRST_COMPLETED)
        first = next(task for task in served if task.done())
        for task in served:
            task.cancel()
    return first.result()


@asynccontextmanager
async def _serving() -> AsyncIterator[asyncio.TaskGroup]:
    """A task group that raises its first error alone, as a client can get only one."""
    try:
        async with asyncio.TaskGroup() as tasks:
            yield tasks
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None


def _check_partition_count(count: int) -> None:
    if count > PARTITIONS_MAX:
        raise InvalidRequest(reason=f"a request can name up to {PARTITIONS_MAX} partitions")


def _queue_of(request: _OfQueue) -> Queue:
    if not request.group:
        raise InvalidRequest(reason="a queue needs a group")
    return Queue(request.group, request.topic_id, request.partition)


def _epoch_of(request: pb.ChangeWorkRequest | pb.ChangeSelectedRequest | pb.CancelWorkRequest) -> int | None:
    return request.leader_epoch if request.HasField("leader_epoch") else None


def _encode_listed(listed: Listed, leader_epoch: int) -> pb.ListedWork:
    return pb.ListedWork(
        leader_epoch=leader_epoch,
        offset=listed.offset,
        failures=listed.failures,
        reason=listed.reason,
        due_ms=0 if awaits_operator(listed.due_ms) else listed.due_ms,
        worker_id=listed.worker,
        awaits_operator=awaits_operator(listed.due_ms),
    )


def _encode_selected(found: Selected, leader_epoch: int) -> pb.ListedWork:
    message = _encode_listed(found.listed, leader_epoch)
    message.limited = found.is_limited
    message.paused = found.is_paused
    return message


def _decode_selection(request: pb.SelectWorkRequest) -> Selection:
    states = [state for state, number in _STATE_NUMBERS.items() if number in request.states]
    if not states or (State.SETTLED in states and not request.keys):
        raise InvalidRequest(reason="a selection needs states, and keys for settled messages")
    return Selection(
        states,
        request.start,
        request.end if request.HasField("end") else OFFSET_MAX,
        dict.fromkeys(request.keys) or None,
        request.reason,
        request.only_blocking,
        request.only_failed,
        request.group if request.own_letters else "",
        (request.origin.partition, request.origin.offset) if request.HasField("origin") else None,
        request.limit or None,
    )


def _encode_worker(worker: str, leased: int, terms: Terms) -> pb.ConnectedWorker:
    retries = None
    if terms.retries_s is not None:
        retries = pb.RetryDelays(delays_ms=[round(1000 * delay) for delay in terms.retries_s])
    return pb.ConnectedWorker(
        worker_id=worker,
        leased=leased,
        concurrency=terms.concurrency,
        client_id=terms.client_id,
        address=terms.address,
        order=_ORDER_NUMBERS[terms.order],
        retries=retries,
        rate=terms.rate,
        fair=terms.fair,
        process=terms.process,
    )


def _decode_ranges(ranges: Iterable[pb.OffsetRange]) -> list[Range]:
    return [Range(offsets.start, offsets.end) for offsets in ranges if offsets.start < offsets.end]


def _encode_ranges(ranges: Iterable[Range]) -> list[pb.OffsetRange]:
    return [pb.OffsetRange(start=start, end=end) for start, end in ranges]


def _decode_held(held: Iterable[pb.HeldMessages]) -> list[tuple[int, Range]]:
    """Return the messages that a caller says it holds: the ticket and the offsets of each lease."""
    return [(lease.ticket, Range(lease.start, lease.end)) for lease in held]


def _decode_worker(worker: pb.Worker, client_id: str, address: str) -> WorkerOptions:
    """Return the options with which a worker begins its stream. Raises InvalidRequest."""
    retries_s = None
    if worker.HasField("retries"):
        retries_s = [delay_ms / 1000 for delay_ms in worker.retries.delays_ms]
    order = _ORDERS.get(worker.order)
    if order is None:
        raise InvalidRequest(reason=f"order {worker.order} is not supported")
    if not 0 <= worker.rate < math.inf:
        raise InvalidRequest(reason=f"a rate of {worker.rate} messages a second is not valid")
    if not 0 <= worker.weight < math.inf:
        raise InvalidRequest(reason=f"a weight of {worker.weight} is not valid")
    if worker.fair:
        try:
            checked_fair(worker.fair, order)
        except InvalidConfig as error:
            raise InvalidRequest(reason=str(error)) from None
    terms = Terms(
        concurrency=max(1, worker.concurrency),
        retries_s=retries_s,
        client_id=client_id,
        address=address,
        order=order,
        rate=worker.rate,
        follows_order=worker.follows_order,
        takes_recalls=worker.takes_recalls,
        is_keyless_free=worker.keyless_free,
        fair=worker.fair,
        process=worker.process[:PROCESS_CHARACTERS_MAX],
    )
    return WorkerOptions(worker.group, worker.worker_id, terms, worker.weight)


def _handle_work_request(session: WorkSession, request: pb.WorkRequest, client_id: str, address: str) -> None:
    """Pass the parts of a worker's request to its session. One request may have any of them."""
    if request.HasField("worker"):
        session.begin(_decode_worker(request.worker, client_id, address))
    for start in request.start:
        held = _decode_held(start.held)
        begin = start.begin if start.HasField("begin") else None
        epoch = start.leader_epoch if start.HasField("leader_epoch") else None
        work_start = Start(held, begin, start.redriven_only, epoch)
        session.start(start.handle, start.topic_id, start.partition, work_start)
    for handle, settlements in groupby(request.settlements, attrgetter("handle")):
        session.settle(handle, [*map(_decode_settlement, settlements)])
    # Outcomes are stored sooner if the worker waits for that, or does not say whether it does.
    if request.awaited:
        session.hurry(AWAITED_MS)
    elif request.settlements and not request.HasField("awaited"):
        session.hurry(NEEDED_MS)
    if request.revoke:
        session.revoke()
    if request.credit:
        session.grant(request.credit, request.credit_bytes)
    if request.ping:
        session.ping(request.ping)
    if request.done:
        session.done()


def _decode_settlement(message: pb.Settlement) -> Settlement:
    verdict = _VERDICTS.get(message.verdict)
    if verdict is None:
        raise InvalidRequest(reason=f"verdict {message.verdict} is not supported")
    rate = message.limit.rate
    if rate and not RATE_MIN <= rate <= RATE_MAX:
        raise InvalidRequest(reason=f"the rate of a key must be from {RATE_MIN} to {RATE_MAX}, not {rate}")
    limit = None
    if verdict is Verdict.RELEASE and message.limit.slots > 0:
        # The messages are parked until their key has a free slot (rule Q16).
        limit = Limit(message.limit.key, message.limit.slots, rate)
    return Settlement(
        message.number,
        message.ticket,
        Range(message.start, message.end),
        verdict,
        message.delay_ms / 1000 if message.HasField("delay_ms") else None,
        message.reason,
        is_unstarted=message.unstarted,
        limit=limit,
    )


def _responses(session: WorkSession) -> Messages:
    while (message := session.take()) is not None:
        if message is NOTHING:
            yield None
            continue
        has_read(message.leased)
        yield _encode_response(message).SerializeToString()


def _encode_response(message: WorkMessage) -> pb.WorkResponse:
    response = pb.WorkResponse(
        leased=map(_encode_leased, message.leased), pong=message.pong, returned=message.returned
    )
    if message.settled:
        response.settled.extend(map(_encode_settled, message.settled))
    for handle, error in message.ended:
        response.ended.add(handle=handle, error=error_detail(error))
    for handle, ticket, offset in message.cancelled:
        response.cancelled.add(handle=handle, ticket=ticket, offset=offset)
    if message.redriven or message.missed:
        response.redriven.extend(message.redriven)
        response.missed.update(dict(message.missed))
    return response


def _encode_leased(leased: Leased) -> pb.LeasedMessages:
    lease = leased.lease
    return pb.LeasedMessages(
        handle=leased.handle,
        ticket=lease.ticket,
        start=lease.records.start,
        end=lease.records.end,
        failures=lease.failures,
        deaths=lease.deaths,
        batches=leased.batches,
        last=lease.is_last,
        order=_ORDER_NUMBERS[lease.order],
        ttl_ms=0 if lease.is_redriven else leased.ttl_ms,
        fresh=lease.is_fresh,
        slot=lease.slot,
        spent=leased.is_spent,
        fair=leased.is_fair,
        redriven=lease.is_redriven,
    )


def _encode_settled(settled: Settled) -> pb.Settled:
    assert isinstance(settled.caller, int), "the number of the settlement"
    if not (settled.lost or settled.unknown or settled.dead or settled.recalled):
        return pb.Settled(number=settled.caller)  # the usual case
    return pb.Settled(
        number=settled.caller,
        lost=_encode_ranges(settled.lost),
        unknown=_encode_ranges(settled.unknown),
        dead=_encode_ranges(settled.dead),
        recalled=_encode_ranges(settled.recalled),
    )
