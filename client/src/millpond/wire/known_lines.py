"""Leaves out the lines of a queue's state that a backup has already (rule 60).

The backup names its lines by their digests, and the broker sends a *reference* in place of each: `=` and the
line's number. No line of a state begins like that.

`_transport/backup/queue_states.py` has the backup's side, and the broker's `queues/backup.py` the other.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from hashlib import blake2b
from typing import Final

DIGEST_BYTES: Final = 16
LINES_MAX: Final = 2048
"""The most lines that a request names. They hold the deferred records among eight million offsets."""
_REFERENCE: Final = b"="


def _digest(line: bytes) -> bytes:
    return blake2b(line, digest_size=DIGEST_BYTES).digest()


def digests_of(lines: Iterable[bytes]) -> bytes:
    """Return the digests of these lines, concatenated."""
    return b"".join(map(_digest, lines))


class KnownLines:
    """The lines that a request names. Digests past the first LINES_MAX are not used."""

    def __init__(self, digests: bytes) -> None:
        starts = range(0, len(digests), DIGEST_BYTES)[:LINES_MAX]
        self._numbers = {digests[at : at + DIGEST_BYTES]: number for number, at in enumerate(starts)}

    def shortened(self, data: bytes) -> bytes:
        """Return lines with a reference in place of each that is known."""
        if not self._numbers:
            return data
        lines = data.split(b"\n")
        for at, line in enumerate(lines):
            number = self._numbers.get(_digest(line))
            if number is not None:
                lines[at] = b"%s%d" % (_REFERENCE, number)
        return b"\n".join(lines)


def expanded(data: bytes, known: Sequence[bytes]) -> bytes:
    """The inverse of `KnownLines.shortened`, given the lines whose digests were sent."""
    lines = data.split(b"\n")
    for at, line in enumerate(lines):
        if line.startswith(_REFERENCE):
            lines[at] = known[int(line.removeprefix(_REFERENCE))]
    return b"\n".join(lines)
