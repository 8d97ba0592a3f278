"""What a client of Kafka has to say in a fetch session, and what it is told."""

from __future__ import annotations

from types import SimpleNamespace as Part

import pytest
from kio.schema.errors import ErrorCode

from millpond_gateway.kafka.handlers.fetch_sessions import FIRST, LAST, PartitionKey, SessionError, Sessions


def request(session_id, epoch, wanted=(), forgotten=()):
    """`wanted`: partitions of the topic `t`, each with an offset."""
    parts = [Part(partition=number, fetch_offset=offset) for number, offset in wanted]
    return Part(
        session_id=session_id,
        session_epoch=epoch,
        topics=[Part(topic="t", partitions=parts)] if parts else [],
        forgotten_topics_data=[Part(topic="t", partitions=forgotten)] if forgotten else [],
    )


def offsets(session):
    return {place.partition: part.fetch_offset for place, part in session.partitions.items()}


def test_a_client_names_only_what_changes():
    sessions = Sessions(None)
    session = sessions.apply_request(request(0, FIRST, [(0, 5), (1, 5)]))
    assert sessions.apply_request(request(session.id, 1)) is session
    assert offsets(session) == {0: 5, 1: 5}
    sessions.apply_request(request(session.id, 2, [(1, 7), (2, 0)], forgotten=[0]))
    assert offsets(session) == {1: 7, 2: 0}


def test_it_is_told_only_what_is_new_and_partitions_with_records_go_to_the_end():
    sessions = Sessions(None)
    session = sessions.apply_request(request(0, FIRST, [(0, 0), (1, 0)]))
    first, second = PartitionKey("t", 0), PartitionKey("t", 1)
    assert session.should_include(first, 0, 3, has_more=False)
    assert not session.should_include(first, 0, 3, has_more=False)
    assert session.should_include(first, 0, 4, has_more=False)
    assert session.should_include(first, 0, 4, has_more=True)
    assert list(session.partitions) == [second, first]


def test_a_partition_that_was_forgotten_and_is_added_again_is_told_anew():
    sessions, place = Sessions(None), PartitionKey("t", 0)
    session = sessions.apply_request(request(0, FIRST, [(0, 0)]))
    assert session.should_include(place, 0, 3, has_more=False)
    sessions.apply_request(request(session.id, 1, forgotten=[0]))
    sessions.apply_request(request(session.id, 2, [(0, 3)]))
    assert session.should_include(place, 0, 3, has_more=False)


def test_a_session_that_is_not_there_or_not_so_far_is_an_error():
    sessions = Sessions(None)
    with pytest.raises(SessionError) as refused:
        sessions.apply_request(request(7, 3))
    assert refused.value.code is ErrorCode.fetch_session_id_not_found
    session = sessions.apply_request(request(0, FIRST, [(0, 0)]))
    with pytest.raises(SessionError) as refused:
        sessions.apply_request(request(session.id, 5))
    assert refused.value.code is ErrorCode.invalid_fetch_session_epoch
    assert sessions.apply_request(request(session.id, LAST, [(0, 0)])) is None
    with pytest.raises(SessionError):
        sessions.apply_request(request(session.id, 1))
