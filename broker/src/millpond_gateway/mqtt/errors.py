"""Translates the cluster's errors into MQTT reason codes, and says after which errors a client must resend.

`connection` is its main user. `queues.answers` has the codes for errors about queues.
"""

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


def is_transient(error: MillpondError) -> bool:
    """Whether the error is transient, so that a retry may succeed."""
    return error.retriable or isinstance(error, TimeoutError)


def is_permanent_refusal(error: MillpondError, *, is_v5: bool) -> bool:
    """Whether a message is rejected permanently. After any other error the client has to resend it, as it may
    have the only copy.

    Version 3.1.1 has no reason codes, so its clients also resend when a quota is exceeded or their credential
    has expired, even if the gateway drops rejected messages.
    """
    if isinstance(error, QuotaExceeded | Unauthenticated):
        return is_v5
    return isinstance(error, Forbidden | InvalidRecord | RecordTooLarge)


def answer_for_error(error: MillpondError) -> Answer:
    """Return the closest reason code for an error, for PUBACK, PUBREC, SUBACK or DISCONNECT."""
    match error:
        case Forbidden() | Unauthenticated():
            reason = ReasonCode.NOT_AUTHORIZED
        case QuotaExceeded() | StorageFull() | RecordTooLarge():
            reason = ReasonCode.QUOTA_EXCEEDED
        case _ if is_transient(error):
            reason = ReasonCode.SERVER_BUSY  # the connection ends, so that the client tries again
        case _:
            reason = ReasonCode.IMPLEMENTATION_SPECIFIC_ERROR
    return Answer(reason, str(error))
