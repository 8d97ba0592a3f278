"""Maps schema subjects to topics, and back."""

from __future__ import annotations

from typing import Final, Literal

ENDINGS: Final = {"value": "-value", "key": "-key"}
"""What Confluent's serializers add to the name of a topic."""


def topic_of(subject: str) -> str:
    """Return the topic whose access rights apply to a subject."""
    for ending in ENDINGS.values():
        if subject.endswith(ending):
            return subject.removesuffix(ending) or subject
    return subject


def subject_of(topic: str, field: Literal["key", "value"]) -> str:
    """Return the subject for the keys or values of a topic."""
    return topic + ENDINGS[field]
