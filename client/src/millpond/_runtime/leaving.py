"""The end of an `async with` block of a client or producer, which delivers buffered records in any case.

The classes in `client.py` and `producer.py` derive from `Delivering`.
"""

from __future__ import annotations

import asyncio
import logging
from types import TracebackType
from typing import Final

from millpond._runtime import at_exit
from millpond._runtime.opening import Openable
from millpond.wire.errors import DeliveryFailed

_log: Final = logging.getLogger("millpond")


class Delivering(Openable):
    """An `Openable` whose `close` delivers buffered records, and raises DeliveryFailed if some fail."""

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        # After an interrupt or a cancellation there is little time. `sys.exit` and a closed generator are
        # normal ends.
        hurried = isinstance(error, KeyboardInterrupt | asyncio.CancelledError)
        try:
            await self.close(at_exit.INTERRUPTED_SECONDS if hurried else None)
        except DeliveryFailed as failed:
            if error is None:
                raise
            _log.warning("%s", failed)  # the block's own exception takes precedence
            # SystemExit and the like do not show that anything has failed, so report the loss at exit too.
            if not isinstance(error, Exception):
                at_exit.lose(failed)
