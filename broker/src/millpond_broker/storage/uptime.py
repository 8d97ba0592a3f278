"""Keeps a broker's uptime across restarts.

<data directory>/uptime      document: the spans of time in which the broker has served
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from millpond.wire.uptime import Span
from millpond_broker.storage.document import DocumentDamaged, read_document, write_document
from millpond_broker.storage.files import Files

_NAME: Final = "uptime"


def read_uptime(files: Files, directory: Path) -> list[Span]:
    """Return the stored spans. If they cannot be read, there are none. That is safe: less uptime only delays
    deletions.
    """
    try:
        content = read_document(files, directory / _NAME, _NAME)
    except (DocumentDamaged, OSError):
        return []
    if content is None:
        return []
    return [Span(*fields) for fields in content["spans"]]


def write_uptime(files: Files, directory: Path, spans: Sequence[Span]) -> None:
    """Store the spans durably. Raises OSError."""
    write_document(files, directory / _NAME, _NAME, {"spans": list(spans)})
