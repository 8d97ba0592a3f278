"""The stream that ends transactions."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, Mock

import grpc.aio
import pytest

from millpond._transport.producer.end_stream import EndStream


@pytest.mark.parametrize(
    ("error", "may_have_arrived"), [(asyncio.InvalidStateError(), False), (grpc.aio.InternalError(), True)]
)
async def test_a_commit_may_have_arrived_if_the_stream_broke_while_it_was_written(error, may_have_arrived):
    connection = Mock(loop=asyncio.get_running_loop())
    connection.link().stream().write = AsyncMock(side_effect=error)
    stream = EndStream(connection)
    assert await stream.tell(1, "commit", 1.0) is may_have_arrived
    assert await stream.answer(1.0) is None
