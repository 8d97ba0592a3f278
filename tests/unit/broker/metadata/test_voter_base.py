"""What a proposer is told when its time-out and the outcome of its proposal coincide."""

from __future__ import annotations

import asyncio

import pytest

from millpond_broker.core.metadata.apply import EMPTY, Applied
from millpond_broker.core.metadata.commands import Barrier
from millpond_broker.core.metadata.outcomes import NotApplied, Ok, Unknown
from millpond_broker.metadata.voter_base import VoterLogBase, settle


class LateLog(VoterLogBase):
    """Settles a proposal in the iteration of the event loop in which a time-out of 0 expires."""

    def __init__(self, result):
        super().__init__(EMPTY, b"proposer", in_flight_max=1)
        self._result = result

    def _submit(self, envelope, data, outcome):
        asyncio.get_running_loop().call_soon(settle, outcome, self._result)

    def _withdraw(self, outcome):
        return False


@pytest.mark.parametrize(
    ("result", "reported"),
    [
        (Ok(3, Applied()), Ok(3, Applied())),
        (NotApplied("no leader"), NotApplied("no leader")),
        (Unknown("deposed"), Unknown("deposed", 7)),
    ],
)
async def test_an_outcome_that_is_known_at_the_time_out_is_reported(result, reported):
    assert await LateLog(result).propose(Barrier(), 0, sequence=7) == reported
