"""Has the C library keep memory that was freed, for the next batches.

glibc gives free memory back to the system as soon as there is twice as much as the largest block that the
process has freed so far. Where that was a batch, each one that passes pays for fresh pages again, which takes
longer than copying it. It stands here because brokers and clients share no other package.
"""

from __future__ import annotations

from functools import cache
from typing import Final

BLOCK_BYTES: Final = 8 << 20
"""Up to twice as much stays with the process."""


@cache  # a second block would come from the heap, and be filled with zeros
def keep_freed_memory() -> None:
    """Free one large block, which is never touched. That changes nothing with another C library, or where
    `MALLOC_TRIM_THRESHOLD_` or its like is set.
    """
    bytes(BLOCK_BYTES)
