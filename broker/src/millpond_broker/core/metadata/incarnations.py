"""The incarnation of a broker: the id of one of its starts.

Its first half names the boot of the machine, and its second half is random. So the metadata can tell a
process that has crashed, whose writes the page cache has kept, from a machine that has (rule 50).
"""

from __future__ import annotations

import hashlib
from typing import Final

from millpond_broker.core.metadata.commands import ID_BYTES

_BOOT_BYTES: Final = ID_BYTES // 2


def new_incarnation(boot_id: str, random_id: bytes) -> bytes:
    """Return the incarnation for a start during this boot of a machine."""
    boot = hashlib.blake2b(boot_id.encode(), digest_size=_BOOT_BYTES).digest()
    return boot + random_id[_BOOT_BYTES:]


def have_same_boot(incarnation: bytes, other: bytes) -> bool:
    """Whether two starts were on one machine, which was not restarted between them."""
    return incarnation[:_BOOT_BYTES] == other[:_BOOT_BYTES]
