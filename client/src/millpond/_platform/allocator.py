"""Makes glibc keep freed memory for reuse by later batches.

glibc returns free memory to the system once it has twice as much as the largest block that the process has
freed so far. If that block was a batch, every later batch pays for fresh pages, which takes longer than
copying the batch.

This is no format. It is in `wire` because both the broker's `app` and the SDK's producer and consumer streams
need it.
"""

from __future__ import annotations

from functools import cache
from typing import Final

BLOCK_BYTES: Final = 8 << 20
"""The size of the block that is freed. glibc then keeps up to twice as much free memory."""


# Only once: a second block would come from the heap, and would have to be filled with zeros.
@cache
def keep_freed_memory() -> None:
    """Raise glibc's trim threshold by allocating and freeing one large, untouched block. This has no effect
    with another C library, or if `MALLOC_TRIM_THRESHOLD_` or a similar variable is set.
    """
    bytes(BLOCK_BYTES)
