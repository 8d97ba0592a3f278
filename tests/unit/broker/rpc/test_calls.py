"""Streams whose requests are answered one after the other, and how they end."""

from __future__ import annotations

import asyncio

import pytest

from millpond.v1 import queues_pb2 as pb
from millpond.wire.errors import BrokerNotReady
from millpond_broker.rpc.calls import Exchange

WAIT_SECONDS = 60


class Context:
    """A client that sends one request, and then nothing."""

    def __init__(self) -> None:
        self.left, self.written = [pb.DescribeWorkRequest().SerializeToString()], []

    async def read(self):
        return self.left.pop() if self.left else await asyncio.get_running_loop().create_future()

    async def write(self, data):
        self.written.append(data)


@pytest.mark.parametrize("is_busy", [True, False])
async def test_a_stream_that_has_to_end_answers_the_request_in_hand_first(is_busy: bool) -> None:
    """A broker that stops says so to all streams, and maybe twice."""
    exchange, context = Exchange(), Context()
    begun, may_answer = asyncio.Event(), asyncio.Event()

    async def answer(_request):
        begun.set()
        await may_answer.wait()
        return pb.DescribeWorkResponse()

    async with asyncio.timeout(WAIT_SECONDS):
        running = asyncio.create_task(exchange.run(context, pb.DescribeWorkRequest, answer))
        await begun.wait()
        if not is_busy:
            may_answer.set()
            while not context.written:
                await asyncio.sleep(0)
        for _ in range(2):
            exchange.fail(BrokerNotReady(reason="it stops"))
        may_answer.set()
        with pytest.raises(BrokerNotReady):
            await running
    assert len(context.written) == 1
