"""Translates the errors of transactions into the codes that Kafka's coordinators and leaders answer with."""

from __future__ import annotations

from kio.schema.errors import ErrorCode

from millpond.errors import (
    Forbidden,
    InvalidRequest,
    MillpondError,
    OperationTimeout,
    ProducerFenced,
    TransactionAborted,
)
from millpond.gateways import TransactionName
from millpond_gateway.kafka.protocol.errors import code_of, explained


def coordinator_code(error: MillpondError, identity: TransactionName, *, knows_fenced: bool) -> ErrorCode:
    """Return the code for a failed request of the client with this identity. `knows_fenced`: whether the
    request's version has PRODUCER_FENCED. Earlier versions get INVALID_PRODUCER_EPOCH instead.
    """
    return explained(_code_of(error, identity, knows_fenced=knows_fenced), error)


def _code_of(error: MillpondError, identity: TransactionName, *, knows_fenced: bool) -> ErrorCode:
    match error:
        case ProducerFenced() if error.producer_id != identity.producer_id:
            return ErrorCode.invalid_producer_id_mapping
        case ProducerFenced():
            return ErrorCode.producer_fenced if knows_fenced else ErrorCode.invalid_producer_epoch
        # After this code, clients abort the transaction and ask for a new epoch.
        case TransactionAborted():
            return ErrorCode.unknown_producer_id
        case Forbidden() if not error.resource.startswith(("topic:", "group:")):
            return ErrorCode.transactional_id_authorization_failed
        case InvalidRequest():
            return ErrorCode.invalid_txn_state
    is_transient = error.retriable or isinstance(error, OperationTimeout)
    return ErrorCode.coordinator_not_available if is_transient else code_of(error)


def produce_code(error: MillpondError, identity: TransactionName) -> ErrorCode:
    """Return the code for batches whose transaction the coordinator has not confirmed."""
    code = coordinator_code(error, identity, knows_fenced=False)
    if code is ErrorCode.coordinator_not_available:
        return ErrorCode.not_enough_replicas  # as Kafka does, since all clients retry after it
    # After UNKNOWN_PRODUCER_ID, clients would repeat the batch for minutes.
    return ErrorCode.invalid_txn_state if code is ErrorCode.unknown_producer_id else code
