"""Workers take messages of all priorities, and nothing that only looks like it."""

from __future__ import annotations

import hashlib

import pytest

from millpond._core.cluster_view import ClusterView, TopicView
from millpond._core.queue_topics import dead_letters_of, topics_of

OWNER = b"o" * 16


def view(**topics: bytes) -> ClusterView:
    return ClusterView(
        topics={
            name.replace("_", "."): TopicView(name.replace("_", "."), topic_id, (), 1, 1, {})
            for name, topic_id in topics.items()
        }
    )


@pytest.fixture
def companion_id() -> bytes:
    first = b"12345678"
    return first + hashlib.blake2b(first + OWNER, digest_size=8).digest()


def test_companions_are_found_by_name_and_id(companion_id: bytes) -> None:
    known = view(jobs=OWNER, jobs_high=companion_id, jobs_dlq=companion_id, jobs_low=b"u" * 16)
    assert topics_of(["jobs"], "normal", known.topics) == ["jobs"]
    assert topics_of(["jobs"], "high", known.topics) == ["jobs.high"]
    assert topics_of(["jobs"], "low", known.topics) == [], "a user has made it"
    assert topics_of(["jobs"], "critical", known.topics) == []
    assert topics_of(["jobs", "jobs.high"], "high", known.topics) == [], "it is one of the worker's own"
    assert dead_letters_of(["jobs"], known.topics) == ["jobs.dlq"]
