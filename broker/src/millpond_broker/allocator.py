"""Has the C library keep memory that was freed, for the next batches.

By default, glibc gives large blocks back to the system at once, and each batch that passes pays for fresh
pages: a fifth of a broker's time for writes, and a quarter for reads.
"""

from __future__ import annotations

import ctypes
import os
import platform
from typing import Final

M_TRIM_THRESHOLD: Final = -1
M_MMAP_THRESHOLD: Final = -3
KEPT_BYTES: Final = 8 << 20
"""How much free memory at the end of a heap is kept."""
BLOCK_BYTES_MAX: Final = 4 << 20
"""Larger blocks are still mapped by themselves, and given back at once."""
VARIABLES: Final = ("GLIBC_TUNABLES", "MALLOC_MMAP_THRESHOLD_", "MALLOC_TRIM_THRESHOLD_")
"""With which an operator sets the same."""


def keep_freed_memory() -> None:
    """Set it up for this process. Does nothing with another C library, or if the operator has decided."""
    if platform.libc_ver()[0] != "glibc" or any(name in os.environ for name in VARIABLES):
        return
    library = ctypes.CDLL(None)
    library.mallopt(M_MMAP_THRESHOLD, BLOCK_BYTES_MAX)
    library.mallopt(M_TRIM_THRESHOLD, KEPT_BYTES)
