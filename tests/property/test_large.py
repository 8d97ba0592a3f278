"""The story of `make sim-large`, in a small cluster."""

from __future__ import annotations

from tests.sim.large import Size, run


def test_a_cluster_keeps_what_it_acknowledged_through_kills_and_restarts() -> None:
    counts = run(Size(brokers=18, partitions=36, topics=2))
    assert counts["records acknowledged"] == counts["records sent"] > 36
