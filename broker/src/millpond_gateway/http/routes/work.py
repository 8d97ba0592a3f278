"""Routes that receive and settle messages of work queues. Any gateway accepts a receipt from any other."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Annotated, Final, Literal

import msgspec
from starlette.responses import Response

from millpond.errors import InvalidRequest, MillpondError
from millpond.receipts import Outcome, is_receipt
from millpond_gateway.http.errors import RETRY_AFTER_SECONDS, encode, error_object, status_of
from millpond_gateway.http.gateway import Gateway
from millpond_gateway.http.operations import Count, GroupName, HttpCall, Operation, Seconds, Wait
from millpond_gateway.http.readers import count_fitting
from millpond_gateway.http.sending import Result
from millpond_gateway.http.values import Message, messages_of

POLL_SECONDS: Final = 1.0
"""How often a waiting request checks whether the gateway is stopping, or its caller has gone."""

Lease = Annotated[
    float,
    msgspec.Meta(gt=0, le=86_400, description="Seconds after which an unsettled message has failed."),
]


class Receive(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """How many messages to take, and for how long. By default, the queue's settings say that."""

    group: GroupName
    max: Count = 1
    wait: Wait = 0
    lease: Lease | None = None


class Received(Message, kw_only=True):
    """A message to work on. `receipt` settles this attempt. `id` is the topic, partition and offset, which a
    restored or recreated topic reuses, so deduplicate by an ID that the producer has put in the message.
    """

    id: str
    attempt: int
    receipt: str


class Work(msgspec.Struct, kw_only=True):
    """Messages to work on."""

    messages: list[Received]


class Settle(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """What became of a message: `ack` is done, `nack` has failed and comes again later, `reject` makes it a
    dead letter, and `release` gives it back without a failure. `delay` is in seconds. The default is
    `ack`, unless there is a `delay` or a `reason`: those need an outcome.
    """

    receipt: str
    outcome: Literal["ack", "nack", "reject", "release"] | msgspec.UnsetType = msgspec.UNSET
    delay: Seconds | None = None
    reason: str = ""

    def __post_init__(self) -> None:
        """Raises ValueError for a failure without an outcome, which would be taken as a success."""
        if self.outcome is msgspec.UNSET and (self.delay or self.reason):
            raise ValueError("a delay or a reason needs an outcome, such as nack")


class Extend(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """Messages that take longer."""

    receipts: Annotated[list[str], msgspec.Meta(max_length=10_000)]
    lease: Lease


class Settled(msgspec.Struct, kw_only=True):
    """One result for each message: empty, or why the call had no effect on it."""

    results: list[Result]


async def receive(gateway: Gateway, call: HttpCall) -> Work:
    """Take messages of a queue. Each comes again unless it is settled in time."""
    wanted: Receive = call.body
    receipts = (await gateway.cluster.client()).receipts
    loop = asyncio.get_running_loop()
    until = loop.time() + wanted.wait
    while True:
        left = max(0.0, until - loop.time())
        found = await receipts.receive(
            call.path.topic, wanted.group, wanted.max, wait=min(left, POLL_SECONDS), lease=wanted.lease
        )
        is_gone = await call.request.is_disconnected()
        count = 0 if is_gone else count_fitting(found)
        # Release what is not returned, so that others need not wait for the leases to end.
        if count < len(found):
            await receipts.settle(Outcome(each.receipt, "release") for each in found[count:])
            del found[count:]
        if found or not left or is_gone or gateway.cluster.stopping.is_set():
            break
    return Work(
        messages=[
            Received(
                **msgspec.structs.asdict(message),
                id=each.id,
                attempt=each.attempt,
                receipt=each.receipt,
            )
            for each, message in zip(found, await messages_of(gateway, found), strict=True)
        ]
    )


async def settle(gateway: Gateway, call: HttpCall) -> Settled | Response:
    """Say what became of messages. It is durable when this answers 200."""
    wanted: list[Settle] = call.body
    receipts = (await gateway.cluster.client()).receipts

    async def change(numbers: list[int]) -> list[MillpondError | None]:
        chosen = (wanted[number] for number in numbers)
        return await receipts.settle(
            Outcome(each.receipt, each.outcome or "ack", each.delay, each.reason) for each in chosen
        )

    return await _apply_to_receipts([each.receipt for each in wanted], change)


async def extend(gateway: Gateway, call: HttpCall) -> Settled | Response:
    """Keep messages for longer, from now on."""
    wanted: Extend = call.body
    receipts = (await gateway.cluster.client()).receipts

    async def change(numbers: list[int]) -> list[MillpondError | None]:
        return await receipts.extend([wanted.receipts[number] for number in numbers], wanted.lease)

    return await _apply_to_receipts(wanted.receipts, change)


async def _apply_to_receipts(
    receipts: list[str], change: Callable[[list[int]], Awaitable[list[MillpondError | None]]]
) -> Settled | Response:
    """Call `change` with the indexes of the well-formed receipts, and answer with a result for each receipt.

    A malformed receipt gets its own error, and does not keep the others from being changed.
    """
    numbers = [number for number, receipt in enumerate(receipts) if is_receipt(receipt)]
    errors: list[MillpondError | None] = [InvalidRequest(reason="this is not a receipt")] * len(receipts)
    for number, error in zip(numbers, await change(numbers), strict=True):
        errors[number] = error
    return _settle_response(errors)


def _settle_response(errors: list[MillpondError | None]) -> Settled | Response:
    """Answer with the result of each message. If any has failed, the status is that of the first error that
    is not retriable, or else of the first error.
    """
    results = [Result() if each is None else Result(error=error_object(each)) for each in errors]
    failed = [each for each in errors if each is not None]
    if not failed:
        return Settled(results=results)
    error = next((each for each in failed if not each.retriable), failed[0])
    status = status_of(error)
    headers = {"Retry-After": RETRY_AFTER_SECONDS} if status in (429, 503) else None
    body = encode({"error": error_object(error), "results": results})
    return Response(body, status, headers, "application/json")


OPERATIONS = (
    Operation(method="POST", path="/v1/queues/{topic}/receive", run=receive, body=Receive, answer=Work),
    Operation(
        method="POST",
        path="/v1/queues/settle",
        run=settle,
        body=Annotated[list[Settle], msgspec.Meta(max_length=10_000)],
        answer=Settled,
    ),
    Operation(method="POST", path="/v1/queues/extend", run=extend, body=Extend, answer=Settled),
)
