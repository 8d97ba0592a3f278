"""Maps schema subjects to topics, and back."""

from __future__ import annotations

from typing import Final, Literal

SUFFIXES: Final = {"value": "-value", "key": "-key"}
"""What Confluent's serializers add to the name of a topic."""


def topic_of(subject: str) -> str:
    """Return the topic whose access rights apply to a subject."""
    for suffix in SUFFIXES.values():
        if subject.endswith(suffix):
            return subject.removesuffix(suffix) or subject
    return subject


def subject_of(topic: str, field: Literal["key", "value"]) -> str:
    """Return the subject for the keys or values of a topic."""
    return topic + SUFFIXES[field]
