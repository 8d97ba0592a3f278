"""The incarnation of a broker: the id of one of its starts.

The first half of an incarnation names the boot of the machine, and the second half is random. So the metadata
can tell two kinds of crash apart (rule 50). After a crash of the process, the page cache still has its
writes. After a crash of the machine, writes may be lost.

`broker` creates the incarnation, and `core.metadata.brokers` compares it at a registration.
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


def start_number(incarnation: bytes) -> int:
    """Return 64 bits that tell a start from others, and reveal nothing of its incarnation."""
    return int.from_bytes(hashlib.blake2b(incarnation, digest_size=8).digest())
