"""Round-trip times to other brokers, measured in handshakes. Time-outs between brokers grow with them.

`dial.py` and `server.py` measure, and `GrpcPeerStreams.allowance` uses the results.
"""

from __future__ import annotations

from typing import Final

SAMPLES: Final = 3
"""How many measurements are kept for each broker. The smallest one counts, because a busy process only adds
time.
"""
SECONDS_MAX: Final = 0.5
"""The longest round trip that is allowed for. With longer ones, the voters could not keep a leader."""


class RoundTrips:
    """The latest round trips to each authenticated broker. Can be used from any thread."""

    def __init__(self) -> None:
        self._samples: dict[int, tuple[float, ...]] = {}

    @property
    def peers(self) -> int:
        """The number of brokers that were measured."""
        return len(self._samples)

    def note(self, broker_id: int, seconds: float) -> None:
        """Record a measured round-trip time to a broker."""
        self._samples[broker_id] = (*self._samples.get(broker_id, ()), seconds)[-SAMPLES:]

    def of(self, broker_id: int) -> float:
        """Return the shortest recent round trip to a broker in seconds, up to SECONDS_MAX; 0 if unknown."""
        return min(SECONDS_MAX, *self._samples.get(broker_id, (0.0,)))
