"""How outdated this broker's metadata may be, and whether it is ready, judged by the answers to its
heartbeats.

This informs people and load balancers; the broker itself decides by its lease (rule 39). If the broker was
suspended, it counts as out of touch for that time until the next answer.

`cluster/heartbeats.py` records the answers. `broker.py` and `rpc/metadata.py` act on the results.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from millpond_broker.metadata.proposer import Metadata
from millpond_broker.system import Clock

CURRENT_SECONDS_MAX: Final = 3.0
"""For how long the metadata count as current after the last answered heartbeat was sent: as long as a session
(rule 39). After that, this broker does not know which brokers are alive and which ones lead."""
UNREADY_SECONDS: Final = 5.0
"""How long a broker may be without a session before it is not ready. The time exceeds the fail-over of the
controller, during which load balancers should not remove all brokers."""
FEATURES_SECONDS_MAX: Final = 5.0
"""How long a start waits for the feature level. Another broker may be older, or gone."""


async def features_enabled(metadata: Metadata, level: int) -> None:
    """Wait while the controller raises the feature level step by step, if this broker is the only one, or
    completes a new cluster. The first clients would otherwise be told to upgrade their brokers.
    """
    image = metadata.image
    have_all_voters_registered = image.brokers.keys() >= set(image.voters)
    is_alone_or_new = len(image.brokers) == 1 or not image.topics
    if have_all_voters_registered and is_alone_or_new:
        with suppress(TimeoutError):
            async with asyncio.timeout(FEATURES_SECONDS_MAX):
                await metadata.wait(lambda image: image.feature_level >= level)


class Readiness:
    """Records when the controller last answered, and when this broker last had a session."""

    def __init__(self, clock: Clock, *, is_alone: bool) -> None:
        """`is_alone` means that there are no other brokers, so the metadata here are always current."""
        self._clock = clock
        self._is_alone = is_alone
        self._heard_at = self._in_session_at = clock.boottime()

    def joined(self) -> None:
        """Record that this broker has joined. It counts as in session before a heartbeat confirms it."""
        self._in_session_at = self._clock.boottime()

    def heard(self, known_at: float, *, in_session: bool) -> None:
        """Record the controller's answer to a heartbeat. At `known_at` (of `Clock.boottime`) a majority of
        the voters still followed the controller. `in_session`: whether this broker has a session.
        """
        self._heard_at = max(self._heard_at, known_at)
        if in_session:
            self._in_session_at = max(self._in_session_at, known_at)

    def unheard_seconds(self) -> float:
        """Return the time since the controller last answered."""
        return 0.0 if self._is_alone else self._clock.boottime() - self._heard_at

    def out_of_session_seconds(self) -> float:
        """Return the time since this broker last had a session."""
        return 0.0 if self._is_alone else self._clock.boottime() - self._in_session_at

    def why_not_ready(self) -> str | None:
        """Return the reason why this broker is not ready, or None."""
        out_of_session = self.out_of_session_seconds()
        unheard = self.unheard_seconds()
        if out_of_session <= UNREADY_SECONDS:
            return None
        if unheard > CURRENT_SECONDS_MAX:
            return f"out of touch: no controller has answered for {unheard:.0f} s"
        return f"fenced for {out_of_session:.0f} s: it has left the cluster or is catching up"
