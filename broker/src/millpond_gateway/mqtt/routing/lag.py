"""Measures a session pool's delivery lag: how long it has known of a message when it dispatches that message.

It compares no clocks of different machines, and does no I/O. `log` records each dispatch. `session_pool`
tells the other pools the result, and derives from theirs the pace of its own publishers.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

SAMPLE_SECONDS: Final = 0.05
"""How often the known ends of the log are sampled, while messages are dispatched."""
SAMPLES_MAX: Final = 2400
"""So a lag is measured up to two minutes at least."""
BEHIND_SECONDS: Final = 0.25
"""With this lag, each of the pool's publishers has only one undispatched message at a time."""
FAR_BEHIND_SECONDS: Final = 0.5
"""With this lag, the other pools pace their publishers."""
PACE_SECONDS_MAX: Final = 0.25
"""The longest time between two messages of a paced publisher. One that sends less often is never held up."""
PACE_SECONDS_MIN: Final = 0.005


def eased(pace_s: float) -> float:
    """Return the next pace after the other pools have caught up. A sudden release would swamp them again
    before their heartbeats could tell.
    """
    return pace_s / 2 if pace_s > 2 * PACE_SECONDS_MIN else 0.0


class DeliveryLag:
    """The lag of one pool."""

    def __init__(self) -> None:
        self._samples: deque[tuple[float, Sequence[int]]] = deque(maxlen=SAMPLES_MAX)
        """Times, each with the ends that were known then. No end decreases from one to the next."""
        self.seconds = 0.0
        """The lag of the latest dispatch."""
        self._peak_s = 0.0

    def record_dispatch(
        self, partition: int, offset: int, now: float, known_ends: Callable[[], Sequence[int]]
    ) -> None:
        """Note that the message at this offset is being dispatched. `known_ends` returns, by partition, how
        far the log is known to reach.
        """
        samples = self._samples
        if not samples or now >= samples[-1][0] + SAMPLE_SECONDS:
            samples.append((now, known_ends()))
        first = bisect_right(samples, offset, key=lambda sample: sample[1][partition])
        self.seconds = now - samples[first][0] if first < len(samples) else 0.0
        self._peak_s = max(self._peak_s, self.seconds)

    def forget_ends(self) -> None:
        """Start again, because a partition was added or may have lost records."""
        self._samples.clear()

    def take_peak(self) -> float:
        """Return the highest lag since the previous call. A pool that has dispatched nothing has none."""
        peak_s = self._peak_s
        self._peak_s = 0.0
        self.seconds = min(self.seconds, peak_s)
        return peak_s
