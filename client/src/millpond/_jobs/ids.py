"""Makes the ids of jobs and batches, which are 32 hexadecimal digits, and chooses their partitions.

The ids of members and of named batches are computed again by every process, so their formulas must never
change.
"""

from __future__ import annotations

import hashlib
from typing import Final

from millpond._jobs.status import JOB
from millpond.wire.jobs import FIFO
from millpond.wire.jobs import UNIQUE as UNIQUE  # noqa: PLC0414 - ids are placed by it
from millpond.wire.partitioner import partition_for

STATE_PARTITIONS: Final = 6
"""The partitions of an app's state topic. They are few enough for results to share batches, and enough to
rebuild an index of a million keys in a second.
"""
NEIGHBOURS: Final = 1000
"""How many members of a batch in a row have their statuses in one partition."""

GRACEFUL: Final = "graceful:"
"""The prefix of the key in which a partition has the names of the tasks with `graceful_cancel`."""

_SUFFIXES: Final = tuple(b"%02x" % number for number in range(256))


def placed(start: str, partition: int, prefix: str = JOB) -> str:
    """Append two hexadecimal digits to `start`, chosen so that the key `prefix + id` lies in `partition`."""
    key = (prefix + start).encode()
    for suffix in _SUFFIXES:
        if partition_for(key + suffix, STATE_PARTITIONS) == partition:
            return start + suffix.decode()
    return f"{start}00"


def beside_key(job: str, key: str) -> str:
    """Change a new id so that the job's status shares a partition with its unique key. One owner then writes
    both keys in one batch.
    """
    return placed(job[:-2], partition_for((UNIQUE + key).encode(), STATE_PARTITIONS))


def beside_fifo(job: str, order: str) -> str:
    """As `beside_key`, for the FIFO of an order value."""
    return placed(job[:-2], partition_for((FIFO + order).encode(), STATE_PARTITIONS))


def beside_members(batch: str, order: str = "") -> str:
    """Change the new id of a batch so that its continuation shares a partition with its first members. One
    owner then stores a member's end and counts it in one batch. With an `order`, its FIFO is there too.
    """
    if order:
        number = int(batch[:30], 16)
        shift = (partition_for((FIFO + order).encode(), STATE_PARTITIONS) - number - 1) % STATE_PARTITIONS
        batch = f"{number + shift:030x}"
    return placed(batch[:30], (int(batch[:30], 16) + 1) % STATE_PARTITIONS)


def id_of_named_batch(name: str) -> str:
    """Return the id of the batch to which a caller has given this name."""
    return "b" + hashlib.blake2b(name.encode(), digest_size=16).hexdigest()[1:]


def id_of_member(batch: str, index: int) -> str:
    """Return the id of a batch's job. It is not stored, so this must never change."""
    number = int(batch[:30], 16) + 1
    return placed(f"{number + index:030x}", (number + index // NEIGHBOURS) % STATE_PARTITIONS)
