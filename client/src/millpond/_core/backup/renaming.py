"""Gives a topic of a snapshot another name, so that it can be restored beside the original."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from millpond._core.backup.snapshot import SKIPS, Snapshot

SIDES: Final = ("key", "value")
"""The suffixes of the subjects of a topic's schemas."""


def renamed(snapshot: Snapshot, names: Mapping[str, str]) -> Snapshot:
    """Return a snapshot of only these topics, each under its new name, with its groups and queues.

    The topics' schemas are kept under the old subjects as well as the new ones, because other schemas may
    refer to the old subjects.
    """
    subjects = {f"{old}-{side}": f"{new}-{side}" for old, new in names.items() for side in SIDES}
    replaced = {*subjects.values()} - {*subjects}
    requests = snapshot.requests
    schemas = []
    for each in requests.get("schemas", ()):
        if each["subject"] not in replaced:
            schemas.append(each)
        if each["subject"] in subjects:
            schemas.append({**each, "subject": subjects[each["subject"]]})
    settings = {key: its for key, its in requests.get("schema_settings", {}).items() if key not in replaced}
    settings |= {new: settings[old] for old, new in subjects.items() if old in settings}
    queues = [
        {**each, "topic": names[each["topic"]]}
        for each in requests.get("queues", ())
        if each["topic"] in names
    ]
    if SKIPS in requests:
        skips = [each._replace(topic=names[each.topic]) for each in snapshot.skips if each.topic in names]
        requests = {**requests, SKIPS: skips}
    return replace(
        snapshot,
        topics={new: snapshot.topics[old] for old, new in names.items()},
        groups={
            group: tuple(each._replace(topic=names[each.topic]) for each in its if each.topic in names)
            for group, its in snapshot.groups.items()
        },
        queues=tuple(
            each._replace(topic=names[each.topic]) for each in snapshot.queues if each.topic in names
        ),
        missing=tuple(
            gap._replace(topic=names.get(gap.topic, ""))
            for gap in snapshot.missing
            if gap.topic in ("", *names)
        ),
        requests={**requests, "queues": queues, "schemas": schemas, "schema_settings": settings},
    )
