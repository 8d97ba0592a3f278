"""The cluster to which a data directory belongs, and whether it may be used for voting.

<data directory>/cluster      document: cluster id, part

This protects data directories without a voter's metadata. A directory must not be taken into another cluster,
which would delete its partitions, and a voter must not continue after it has lost its metadata. A directory
can be used for voting only once: a removed voter has made promises that a second log would not contain.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from millpond.wire.errors import NotADataDirectory, UnsupportedFormat
from millpond_broker.storage.document import DocumentDamaged, read_document, write_document
from millpond_broker.storage.files import Files

_NAME: Final = "cluster"


class DirectoryRole(enum.Enum):
    """The role of the data directory among the voters."""

    FOLLOWER = "follower"
    """The directory has never been used for voting."""
    VOTER = "voter"
    """The directory contains, or should contain, the metadata of a voter."""
    REMOVED = "removed"
    """The directory was used for voting, and must not be again."""
    SUPERSEDED = "superseded"
    """Another broker has taken the cluster over alone, so this directory must not serve it."""


@dataclass(frozen=True, slots=True)
class ClusterRecord:
    """The cluster to which a data directory belongs, and the directory's role among the voters."""

    cluster_id: bytes
    part: DirectoryRole
    added_as: int = 0
    """The broker id under which the directory was added as a voter. Its log may list another directory under
    that id.
    """
    started_alone: bool = False
    """Whether the last start used `--alone`. Repeating that option must not take the cluster over again."""


def read_cluster_record(files: Files, directory: Path) -> ClusterRecord | None:
    """Return the directory's record, or None if it has none. Raises NotADataDirectory, UnsupportedFormat,
    OSError.
    """
    try:
        content = read_document(files, directory / _NAME, _NAME)
    except DocumentDamaged as error:
        raise NotADataDirectory(path=str(directory), reason=str(error)) from None
    if content is None:
        return None
    try:
        return ClusterRecord(
            bytes.fromhex(content["cluster_id"]),
            DirectoryRole(content["part"]),
            content.get("added_as", 0),
            content.get("started_alone", False),
        )
    except (KeyError, TypeError, ValueError):
        raise UnsupportedFormat(what=f"{directory / _NAME}: {content}") from None


def write_cluster_record(files: Files, directory: Path, cluster_record: ClusterRecord) -> None:
    """Write the directory's cluster record durably. Raises OSError."""
    content: dict[str, object] = {
        "cluster_id": cluster_record.cluster_id.hex(),
        "part": cluster_record.part.value,
    }
    optional = {"added_as": cluster_record.added_as, "started_alone": cluster_record.started_alone}
    content |= {name: value for name, value in optional.items() if value}  # defaults are left out
    write_document(files, directory / _NAME, _NAME, content)
