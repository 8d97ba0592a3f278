"""Sends a queue's state to another broker in parts, since any number of messages may be deferred (rule Q17).

A part that is not the last one begins with a *continuation line*, which starts with `+`. The receiver sends
that line back as a request to get the next part. If a transfer fails, the receiver begins it again.

`coordinator.py` has both sides, and `backup.py` passes the parts on to a backup.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from itertools import count, islice
from typing import Final

from millpond.wire.errors import BrokerNotReady
from millpond_broker.core.queues.machine import Loaded
from millpond_broker.core.queues.messages import Answer, add_pages, decode_reply, reply_parts
from millpond_broker.system import Clock

MORE: Final = b"+"
"""The beginning of a continuation line. No encoded request or reply begins with it."""
PARTS_MAX: Final = 32
"""How many lines, which are mostly pages, make one part. Packing a changed page takes 1 or 2 ms."""
KEEP_SECONDS: Final = 10.0
"""How long the rest of a reply waits for its next request."""
TRANSFERS_MAX: Final = 256
"""The most unfinished transfers of one broker. Each keeps a copy of a state."""


class Transfers:
    """Keeps what is left to send of the replies of this broker's coordinators."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._numbers = count()
        self._rests: dict[bytes, tuple[float, Iterator[bytes]]] = {}

    def first(self, reply: Answer) -> bytes:
        """Return a reply, or its beginning. Raises BrokerNotReady if too many are under way."""
        if self._rests:
            now = self._clock.monotonic()
            self._rests = {line: rest for line, rest in self._rests.items() if rest[0] > now}
        # A backup holds commits while it waits for the first part (rule 60).
        is_urgent = isinstance(reply, Loaded) and not reply.load and len(reply.progress.deferred.pages) > 1
        return self._part_of(reply_parts(reply), 1 if is_urgent else PARTS_MAX)

    def more(self, line: bytes) -> bytes:
        """Return the next part of a reply. Raises BrokerNotReady if it was dropped."""
        if line not in self._rests:
            raise BrokerNotReady(reason="the transfer of a queue's state was interrupted")
        return self._part_of(self._rests.pop(line)[1], PARTS_MAX)

    def _part_of(self, rest: Iterator[bytes], most: int) -> bytes:
        """Return the next lines of a reply. If more may follow, keep them, and begin with a continuation
        line.
        """
        lines = list(islice(rest, most))
        if len(lines) == most:
            if len(self._rests) >= TRANSFERS_MAX:
                raise BrokerNotReady(reason=f"{TRANSFERS_MAX} states of queues are being transferred")
            # The time tells this transfer from those before a restart.
            lines.insert(0, b"%s%d.%d" % (MORE, self._clock.now_ms(), next(self._numbers)))
            self._rests[lines[0]] = self._clock.monotonic() + KEEP_SECONDS, rest
        return b"\n".join(lines)


async def whole_reply(ask: Callable[[bytes], Awaitable[bytes]], request: bytes) -> Answer:
    """Send a request to another broker's coordinator, and collect all parts of its reply."""
    more, data = split_part(await ask(request))
    reply = decode_reply(data)
    while more:
        assert isinstance(reply, Loaded), "only states have several parts"
        more, data = split_part(await ask(more))
        add_pages(reply.progress, data)
    return reply


def split_part(data: bytes) -> tuple[bytes, bytes]:
    """Split a part into its continuation line, which is empty for the last part, and its other lines."""
    return data.partition(b"\n")[::2] if data.startswith(MORE) else (b"", data)
