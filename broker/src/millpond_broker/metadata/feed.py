"""The latest metadata image, with a way to wait for a newer one.

`broker` publishes the images, and `rpc.metadata` and `serving.admin_topics` wait for them.
"""

from __future__ import annotations

import asyncio

from millpond.wire.errors import MillpondError
from millpond_broker.core.metadata.apply import MetadataImage


class Feed:
    """Publishes the latest metadata image to any number of waiting tasks, which may skip older ones."""

    def __init__(self, image: MetadataImage) -> None:
        self.image = image
        self._error: MillpondError | None = None
        self._changed = asyncio.Event()
        self.wakes: dict[asyncio.Event, None] = {}
        """Events that are set at each change, for tasks that wait for other things too."""

    def publish(self, image: MetadataImage) -> None:
        """Replace the metadata image, and wake the waiting tasks."""
        self.image = image
        self._notify()

    def fail(self, error: MillpondError) -> None:
        """End the feed: waiting tasks get this error."""
        self._error = error
        self._notify()

    def _notify(self) -> None:
        # Each event is used once: it is set by this change and then replaced.
        self._changed.set()
        self._changed = asyncio.Event()
        for wake in self.wakes:
            wake.set()

    def poll(self, known: MetadataImage | None) -> MetadataImage | None:
        """Return the image if it is newer than `known`, else None. Raises the error that ended the feed."""
        if self._error is not None:
            raise self._error
        if known is None or self.image.version > known.version:
            return self.image
        return None

    async def newer_than(self, known: MetadataImage | None) -> MetadataImage:
        """Wait for an image that is newer than `known`. Raises the error that ended the feed."""
        while (image := self.poll(known)) is None:
            await self._changed.wait()
        return image
