"""Errors of the cluster as reasons for clients."""

from __future__ import annotations

from millpond.errors import (
    Forbidden,
    InvalidRecord,
    MillpondError,
    QuotaExceeded,
    RecordTooLarge,
    StorageFull,
    Unauthenticated,
)
from millpond_gateway.mqtt.packets import ReasonCode
from millpond_gateway.mqtt.queue_port import Answer


def may_pass(error: MillpondError) -> bool:
    """Whether the same may work a moment later."""
    return error.retriable or isinstance(error, TimeoutError)


def is_refusal(error: MillpondError, *, is_v5: bool) -> bool:
    """Whether a message was not stored, and is not to come again. After any other error the client has to
    send it again, as it may have the only copy.

    Version 3.1.1 has no reason codes. Its clients take every acknowledgement for a success, so that they get
    none for a message for which there is no room, or once their credentials have ended.
    """
    if isinstance(error, QuotaExceeded | Unauthenticated):
        return is_v5
    return isinstance(error, Forbidden | InvalidRecord | RecordTooLarge)


def refused_by_cluster(error: MillpondError) -> Answer:
    """The reason that is nearest to an error, for PUBACK, PUBREC, SUBACK and DISCONNECT alike."""
    match error:
        case Forbidden() | Unauthenticated():
            reason = ReasonCode.NOT_AUTHORIZED
        case QuotaExceeded() | StorageFull() | RecordTooLarge():
            reason = ReasonCode.QUOTA_EXCEEDED
        case _ if may_pass(error):
            reason = ReasonCode.SERVER_BUSY  # the connection ends with it, so that the client tries again
        case _:
            reason = ReasonCode.IMPLEMENTATION_SPECIFIC_ERROR
    return Answer(reason, str(error))
