"""The log says what the gateway has refused, to whom and why, and no client can flood it."""

from __future__ import annotations

import contextvars
import logging
from types import SimpleNamespace

import pytest
from kio.schema.errors import ErrorCode

from millpond.errors import UnknownTopic
from millpond_gateway.kafka.protocol.errors import NONE, REASONS, code_of
from millpond_gateway.kafka.protocol.messages import types_of
from millpond_gateway.kafka.refusals import LINES_MAX, WINDOW_SECONDS, RefusalLog


def log_commit(codes):
    def answer():
        REASONS.set({})
        types = types_of(8, 2)
        parts = tuple(
            types.OffsetCommitResponsePartition(partition_index=index, error_code=code)
            for index, code in enumerate(codes())
        )
        topics = (types.OffsetCommitResponseTopic(name="orders", partitions=parts),)
        made = types.OffsetCommitResponse(topics=topics)
        RefusalLog().answered("anna", SimpleNamespace(group_id="billing"), made, REASONS.get())

    contextvars.copy_context().run(answer)


def test_an_error_deep_in_an_answer_is_logged_with_its_names_and_its_reason(caplog):
    error = UnknownTopic(topic="orders")
    log_commit(lambda: (NONE, code_of(error), code_of(error)))
    subject = "group 'billing', topic 'orders', partition 1 and 1 more"
    assert caplog.messages == [f"OffsetCommit of anna got UNKNOWN_TOPIC_OR_PARTITION for {subject}: {error}"]


@pytest.mark.parametrize(("code", "levels"), [(NONE, []), (ErrorCode.rebalance_in_progress, ["DEBUG"])])
def test_the_normal_flow_is_no_warning(caplog, code, levels):
    caplog.set_level(logging.DEBUG, "millpond")
    log_commit(lambda: (code,))
    assert [record.levelname for record in caplog.records] == levels


def test_repetitions_and_floods_are_counted_instead_of_logged(caplog):
    now = 0.0
    log = RefusalLog(lambda: now)
    for number in (0, 0, 0, *range(1, LINES_MAX + 5)):
        log.warn(f"line {number}")
    assert caplog.messages[:2] == ["line 0", "line 1 (2 earlier refusals were not logged)"]
    assert len(caplog.messages) == LINES_MAX
    now += WINDOW_SECONDS
    log.warn("line 0")
    assert caplog.messages[-1] == "line 0 (5 earlier refusals were not logged)"


def test_a_client_can_neither_forge_a_line_nor_leak_a_token(caplog):
    RefusalLog().warn(f"one\ntwo mpt_a_{'1' * 48}")
    assert caplog.messages == ["one\\ntwo mpt_a_..."]
