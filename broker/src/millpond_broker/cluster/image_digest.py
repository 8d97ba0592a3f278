"""Digests of this broker's metadata images, by which the controller finds a broker whose image differs.

`cluster/heartbeats.py` sends the digests, and `cluster/controller.py` compares them with its own.
"""

from __future__ import annotations

from typing import Final

from millpond_broker.core.metadata.apply import MetadataImage, digest
from millpond_broker.system import Clock

DIGEST_SHARE: Final = 50
"""The pause after computing a digest, as a multiple of the time it took: digests take 2 % of the event loop's
time."""


class Digests:
    """Computes digests of metadata images, in a limited share of the loop's time, and caches the latest."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._last_image: MetadataImage | None = None
        self._last_digest = b""
        self._next_at = float("-inf")

    def of(self, image: MetadataImage) -> bytes:
        """Return the digest of the image, or b"" during the pause that follows each computation."""
        if image is self._last_image:
            return self._last_digest
        started = self._clock.monotonic()
        if started < self._next_at:
            return b""
        self._last_digest = digest(image)
        self._last_image = image
        now = self._clock.monotonic()
        self._next_at = now + DIGEST_SHARE * (now - started)
        return self._last_digest
