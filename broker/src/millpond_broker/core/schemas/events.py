"""The events that the schema registry stores in its log.

A new field is only added at the end, with a default that keeps the meaning of the events stored without it.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from millpond_broker.core.coordination import EventCodec


class SchemaAdded(NamedTuple):
    """A schema with a new id. A `VersionAdded` in the same batch makes it a version of a subject."""

    id: int
    kind: str
    text: str
    references: tuple[str | int, ...]
    """The name, subject and version of each reference, flattened."""
    descriptor: str
    """For Protobuf: the serialized FileDescriptorProto, in base64."""


class VersionAdded(NamedTuple):
    """A version was added to a subject. In a snapshot, it may be a soft-deleted one."""

    subject: str
    version: int
    id: int
    deleted: bool = False


class VersionsDeleted(NamedTuple):
    """Versions are soft-deleted (found only on request), or removed if `permanent`.

    A schema that no subject has any more is removed, too.
    """

    subject: str
    versions: tuple[int, ...]
    permanent: bool


class SettingsChanged(NamedTuple):
    """The settings of a subject, or the defaults if `subject` is empty. An empty value means "not set"."""

    subject: str
    compatibility: str
    mode: str


class IdReached(NamedTuple):
    """The highest schema id used so far, including by removed schemas. It is stored in snapshots, and when
    ids were skipped.
    """

    id: int
    loss_epoch: int = 0
    """The latest `Leadership.loss_epoch` for which ids were skipped (rule C3)."""


CODEC: Final = EventCodec(
    {
        "schema-added": SchemaAdded,
        "version-added": VersionAdded,
        "versions-deleted": VersionsDeleted,
        "settings-changed": SettingsChanged,
        "id-reached": IdReached,
    },
)
"""The names of the events are stored in the log, and must not change."""
