"""Requests whose replies can no longer be read."""

from __future__ import annotations

import time

import pytest

from millpond._api.requests import Request, Requests
from millpond._core.backoff import Deadline
from millpond.errors import ClientClosed, OffsetOutOfRange
from millpond.wire.errors import Outcome
from millpond.wire.records.record import NO_HEADERS


@pytest.mark.parametrize(
    "error",
    [
        ClientClosed(what="producer"),
        OffsetOutOfRange(topic="t", partition=0, offset=5, log_start=0, log_end=3),
    ],
)
async def test_requests_that_wait_end_with_any_error(error) -> None:
    """Their handlers may have run, also where that is no fact of the error."""
    requests = Requests(None)
    request = requests._waiting[b"1"] = Request("t", NO_HEADERS, Deadline(time.monotonic() + 60, 60))
    requests._fail_pending_requests(error)
    with pytest.raises(type(error)) as caught:
        await requests.reply(request)
    assert caught.value.outcome is Outcome.UNKNOWN
