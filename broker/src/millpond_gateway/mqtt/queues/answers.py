"""Translates the cluster's errors about queues into MQTT reason codes."""

from __future__ import annotations

from typing import Final

from millpond.errors import (
    ClientClosed,
    Forbidden,
    InvalidRecord,
    InvalidRequest,
    InvalidTopicName,
    MillpondError,
    QueueFull,
    QuotaExceeded,
    RecordTooLarge,
    Unauthenticated,
    UnknownTopic,
)
from millpond_gateway.mqtt.errors import is_permanent_refusal
from millpond_gateway.mqtt.packets import ReasonCode
from millpond_gateway.mqtt.queue_port import Answer, Unavailable

_REASONS: Final = (
    ((Forbidden, Unauthenticated), ReasonCode.NOT_AUTHORIZED),
    ((QueueFull, QuotaExceeded, RecordTooLarge), ReasonCode.QUOTA_EXCEEDED),
    ((InvalidTopicName, UnknownTopic), ReasonCode.TOPIC_NAME_INVALID),
)
_REFUSALS: Final = (InvalidRecord, InvalidRequest, *(each for classes, _ in _REASONS for each in classes))


def answer_of(error: MillpondError) -> Answer:
    """Return the answer for an error. Raises Unavailable if a retry may succeed."""
    for classes, reason in _REASONS:
        if isinstance(error, classes):
            return Answer(reason, str(error))
    if error.retriable or isinstance(error, TimeoutError | ClientClosed):
        raise Unavailable(str(error)) from error
    return Answer(ReasonCode.IMPLEMENTATION_SPECIFIC_ERROR, str(error))


def is_refused_by_queue(error: MillpondError) -> bool:
    """Whether a queue has refused a message for good. After any other error, the client has to resend it."""
    return isinstance(error, _REFUSALS)


def answer_for_unstored_job(error: MillpondError, *, is_v5: bool) -> Answer:
    """Return the answer for a job that was not stored. Raises Unavailable if the client has to resend it.

    Version 3.1.1 has no reason codes. Its clients have to resend the job, unless it can never be stored.
    """
    if not (is_refused_by_queue(error) if is_v5 else is_permanent_refusal(error, is_v5=False)):
        raise Unavailable(str(error)) from error
    return answer_of(error)


def invalid_request_answer(text: str) -> Answer:
    """Return the answer to an invalid request."""
    return Answer(ReasonCode.IMPLEMENTATION_SPECIFIC_ERROR, text)
