"""Makes glibc keep freed memory for reuse by later batches.

glibc gives free memory back to the system as soon as there is twice as much as the largest block that the
process has freed so far. Where that was a batch, each one that passes pays for fresh pages again, which takes
longer than copying it. It stands here because brokers and clients share no other package.
"""

from __future__ import annotations

from functools import cache
from typing import Final

BLOCK_BYTES: Final = 8 << 20
"""The size of the block that is freed. glibc then keeps up to twice as much free memory."""


@cache  # a second block would come from the heap, and be filled with zeros
def keep_freed_memory() -> None:
    """Raise glibc's trim threshold by allocating and freeing one large, untouched block. This has no effect
    with another C library, or if `MALLOC_TRIM_THRESHOLD_` or a similar variable is set.
    """
    bytes(BLOCK_BYTES)
