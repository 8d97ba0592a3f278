"""Calls that any broker can answer: the `outcome` of what they raise."""

from __future__ import annotations

from unittest.mock import AsyncMock, Mock

import pytest

from millpond._core.cluster_view import Unreached
from millpond._transport.admin.topics import ADMIN
from millpond._transport.connection.connection import METADATA, Connection
from millpond.wire.errors import (
    BrokerNotReady,
    ClientClosed,
    ClusterUnavailable,
    MillpondError,
    NotController,
    OperationTimeout,
    Outcome,
    TopicExists,
)


async def raised_after(first, service=ADMIN):
    """What a call raises if its first attempt fails with `first`, and its second is refused for good."""
    connection = Connection(("127.0.0.1:1", "127.0.0.1:2"), "tests", 60.0)
    connection.link = Mock()
    connection._attempt = AsyncMock(side_effect=[first, TopicExists(topic="t")])
    with pytest.raises(MillpondError) as raised:
        await connection.call_any(service, "M", None, connection.deadline(None))
    return raised.value


@pytest.mark.parametrize(
    ("first", "outcome"),
    [
        (ClusterUnavailable(tried={"127.0.0.1:1": "connection broken"}), Outcome.UNKNOWN),
        (OperationTimeout(what="it", timeout=1.0), Outcome.UNKNOWN),
        (BrokerNotReady(reason="it stops", outcome=Outcome.UNKNOWN), Outcome.UNKNOWN),
        (ClientClosed(what="client"), Outcome.UNKNOWN),
        (ClusterUnavailable(tried={"127.0.0.1:1": Unreached.REFUSED}), Outcome.NOT_WRITTEN),
        (BrokerNotReady(reason="it starts"), Outcome.NOT_WRITTEN),
        (NotController(), Outcome.NOT_WRITTEN),
    ],
)
async def test_a_refusal_says_nothing_about_an_earlier_attempt_that_may_have_arrived(first, outcome):
    assert (await raised_after(first)).outcome is outcome


async def test_a_lost_answer_about_metadata_leaves_no_doubt():
    """A send that fails while it looks for its topic has written nothing."""
    error = await raised_after(OperationTimeout(what="it", timeout=1.0), METADATA)
    assert error.outcome is Outcome.NOT_WRITTEN
