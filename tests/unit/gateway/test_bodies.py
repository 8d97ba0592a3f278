"""Bodies wait for their bytes and for memory, and each wait has a deadline."""

from __future__ import annotations

import asyncio

import pytest
from starlette.requests import Request

from millpond_gateway.http import bodies
from millpond_gateway.http.bodies import BODY_BYTES_MAX, Body
from millpond_gateway.http.errors import Refusal
from millpond_gateway.shared.budget import Budget

LONG_TEXT = b'"%s"' % (b"x" * (BODY_BYTES_MAX - 2))
LONG_LIST = b"[%s1]" % (b"1," * 500_000)


async def test_a_body_that_does_not_end_is_refused(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(bodies, "BODY_SECONDS", 0.01)
    request = Request({"type": "http", "headers": [(b"content-length", b"1")]}, asyncio.Queue().get)
    with Body(Budget()) as body, pytest.raises(Refusal) as refused:
        await body.read(request)
    assert refused.value.status == 408


async def test_a_large_body_waits_for_its_turn_and_small_ones_pass(monkeypatch: pytest.MonkeyPatch):
    budget = Budget(192 << 20)
    with Body(budget) as second, Body(budget) as small:
        with Body(budget) as first:
            first.data, second.data, small.data = LONG_LIST, LONG_TEXT, b"{}"
            await first.as_json()
            with monkeypatch.context() as patch:
                patch.setattr(bodies, "BODY_SECONDS", 0.01)
                with pytest.raises(Refusal) as refused:
                    await second.as_json()
            assert refused.value.status == 503
            waiting = asyncio.create_task(second.as_json())
            await asyncio.sleep(0)
            assert await small.as_json() == b"{}"
            assert not waiting.done()
        assert await waiting == LONG_TEXT
    assert budget.size_bytes == 0
