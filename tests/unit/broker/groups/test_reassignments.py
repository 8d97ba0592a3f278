"""Reassignments of groups are counted and timed."""

from __future__ import annotations

from millpond_broker.core.groups.state import CONSUMERS, Group
from millpond_broker.groups.reassignments import Reassignments
from millpond_broker.observe.metrics import Histogram


class Clock:
    """It goes forward a second at each reading."""

    seconds = 0.0

    def monotonic(self) -> float:
        self.seconds += 1
        return self.seconds

    def now_ms(self) -> int:
        raise AssertionError("durations do not depend on the wall clock")


def test_a_reassignment_lasts_until_every_partition_is_with_its_new_reader() -> None:
    group = Group(CONSUMERS, None)
    groups, seconds = {"billing": group}, Histogram()
    reassignments = Reassignments(groups, Clock(), seconds)
    reassignments.update("billing")
    assert reassignments.counts == {}
    group.is_balanced = False
    reassignments.update("billing")
    group.is_balanced, group.revoked = True, {"a": {("t", 0): 1}}
    reassignments.update("billing")
    assert seconds.count == 0
    group.revoked = {}
    reassignments.update("billing")
    reassignments.update("billing")
    assert reassignments.counts == {"billing": 1}
    assert (seconds.count, seconds.sum_seconds) == (1, 2.0)
    groups.clear()
    reassignments.update("")
    assert reassignments.counts == {}
