"""The ids that are made for jobs and batches: 32 hexadecimal digits."""

from __future__ import annotations

import hashlib
from typing import Final

from millpond._core.tasks.status import JOB
from millpond.wire.partitioner import partition_for

STATE_PARTITIONS: Final = 6
"""Few enough for results to share batches, and enough to rebuild an index of a million keys in a second."""
NEIGHBOURS: Final = 1000
"""How many members of a batch in a row have their statuses in one partition."""

UNIQUE: Final = "unique:"
"""How a unique key begins in the topic of statuses."""

_ENDS: Final = tuple(b"%02x" % number for number in range(256))


def placed(start: str, partition: int, prefix: str = JOB) -> str:
    """Add two digits to an id, which place the job's status, or the key with this prefix, in a partition."""
    key = (prefix + start).encode()
    for end in _ENDS:
        if partition_for(key + end, STATE_PARTITIONS) == partition:
            return start + end.decode()
    return f"{start}00"


def beside_key(job: str, key: str) -> str:
    """Change a new id so that the job's status shares a partition with its unique key. One round then writes
    both.
    """
    return placed(job[:-2], partition_for((UNIQUE + key).encode(), STATE_PARTITIONS))


def id_of_named_batch(name: str) -> str:
    """Return the id behind the one that a caller has given to a batch."""
    return "b" + hashlib.blake2b(name.encode(), digest_size=16).hexdigest()[1:]


def id_of_member(batch: str, index: int) -> str:
    """Return the id of a batch's job. It is not stored, so this must never change."""
    number = int(batch[:30], 16) + 1
    return placed(f"{number + index:030x}", (number + index // NEIGHBOURS) % STATE_PARTITIONS)
