"""The verdict on a disk (rule 54)."""

from __future__ import annotations

from itertools import groupby

import pytest

from millpond_broker.core.cluster.disk_latency import DiskLatency, Sample


def slow_spells(waits_ms: list[int], others_ms: tuple[int, ...] = (1, 2)) -> list[int]:
    """For how many seconds the disk counts as slow, each time, with one sample a second."""
    latency, verdicts = DiskLatency(), []
    for second, waited_ms in enumerate(waits_ms):
        latency.add(Sample(1000 * second, 1000 * second + waited_ms, waited_ms), others_ms)
        verdicts.append(latency.is_slow)
    return [len(list(spell)) for is_slow, spell in groupby(verdicts) if is_slow]


@pytest.mark.parametrize(
    ("waits_ms", "others_ms"),
    [([40], (0, 0)), ([400], (90, 90)), ([400, 400, 400, 0], (1, 1)), ([400], ())],
    ids=["a small difference", "a small ratio", "brief stalls", "peers of an earlier version"],
)
def test_what_is_not_slow(waits_ms, others_ms):
    assert slow_spells(waits_ms * 20, others_ms) == []


def test_a_disk_near_the_limit_does_not_flap():
    assert len(slow_spells(([60] * 5 + [30] * 60) * 3)) == 1


def test_each_relapse_doubles_the_wait_up_to_a_bound_until_the_disk_has_long_been_well():
    spell = [400] * 4 + [0] * 325
    spells = slow_spells(spell * 7 + [0] * 320 + spell)
    assert [seconds - 2 for seconds in spells] == [10, 20, 40, 80, 160, 320, 320, 10]
