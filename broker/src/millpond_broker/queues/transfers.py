"""Sends a queue's state to another broker in parts, since any number of messages may be deferred (rule Q17).

A part that is not the last one begins with a *continuation line*, which starts with `+`. The receiver sends
that line back as a request to get the next part. If a transfer fails, the receiver begins it again.

`coordinator.py` has both sides, and `backup.py` passes the parts on to a backup.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from itertools import count, islice
from typing import Final, NamedTuple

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


class _Unsent(NamedTuple):
    """The lines of a reply that are not sent yet."""

    lines: Iterator[bytes]
    expires_at: float


class Transfers:
    """Keeps what is left to send of the replies of this broker's coordinators."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._numbers = count()
        self._rests: dict[bytes, _Unsent] = {}
        """By continuation line."""

    def first(self, reply: Answer) -> bytes:
        """Return a reply, or its beginning. Raises BrokerNotReady if too many are under way."""
        if self._rests:
            now = self._clock.monotonic()
            self._rests = {line: rest for line, rest in self._rests.items() if rest.expires_at > now}
        lines_max = PARTS_MAX
        # A reply without a load is that of a read. A backup holds up commits while it waits for the first
        # part of its read (rule 60), so that part has no pages if there are several.
        if isinstance(reply, Loaded):
            is_read = not reply.load
            if is_read and len(reply.progress.deferred.page_starts) > 1:
                lines_max = 1
        return self._part_of(reply_parts(reply), lines_max)

    def more(self, line: bytes) -> bytes:
        """Return the next part of a reply. Raises BrokerNotReady if it was dropped."""
        if line not in self._rests:
            raise BrokerNotReady(reason="the transfer of a queue's state was interrupted")
        return self._part_of(self._rests.pop(line).lines, PARTS_MAX)

    def _part_of(self, rest: Iterator[bytes], lines_max: int) -> bytes:
        """Return the next lines of a reply. If more may follow, keep them, and begin with a continuation
        line.
        """
        lines = list(islice(rest, lines_max))
        if len(lines) == lines_max:
            if len(self._rests) >= TRANSFERS_MAX:
                raise BrokerNotReady(reason=f"{TRANSFERS_MAX} states of queues are being transferred")
            # The time tells this transfer from those before a restart.
            continuation = b"%s%d.%d" % (MORE, self._clock.now_ms(), next(self._numbers))
            lines.insert(0, continuation)
            self._rests[continuation] = _Unsent(rest, self._clock.monotonic() + KEEP_SECONDS)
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
    if not data.startswith(MORE):
        return b"", data
    continuation, _, lines = data.partition(b"\n")
    return continuation, lines
