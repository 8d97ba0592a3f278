"""Translates the cluster's errors into Kafka's error codes.

Handlers call `code_of`. It also notes each error's text in REASONS, which `connection` passes to the log of
refusals.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextvars import ContextVar
from types import MappingProxyType
from typing import Final

from kio.schema.errors import ErrorCode

from millpond import errors
from millpond.errors import Forbidden, MillpondError

NONE: Final = ErrorCode.none
REASONS: Final[ContextVar[dict[ErrorCode, str]]] = ContextVar("reasons")
"""For the current request, the reason for each error code that it gets. Most of Kafka's answers have no field
for a reason, so it is kept for the log.
"""

_CODES: Final[Mapping[type[MillpondError], ErrorCode]] = MappingProxyType(
    {
        errors.UnknownTopic: ErrorCode.unknown_topic_or_partition,
        errors.UnknownPartition: ErrorCode.unknown_topic_or_partition,
        errors.TopicExists: ErrorCode.topic_already_exists,
        errors.InvalidTopicName: ErrorCode.invalid_topic_exception,
        errors.NotEnoughBrokers: ErrorCode.invalid_replication_factor,
        errors.OffsetOutOfRange: ErrorCode.offset_out_of_range,
        errors.RecordTooLarge: ErrorCode.message_too_large,
        errors.CorruptBatch: ErrorCode.corrupt_message,
        errors.UnsupportedFormat: ErrorCode.unsupported_for_message_format,
        errors.NotEnoughReplicas: ErrorCode.not_enough_replicas,
        errors.NotEnoughReplicasAfterAppend: ErrorCode.not_enough_replicas_after_append,
        errors.NotLeader: ErrorCode.not_leader_or_follower,
        errors.FencedEpoch: ErrorCode.not_leader_or_follower,
        errors.OutOfOrderSequence: ErrorCode.out_of_order_sequence_number,
        errors.ProducerFenced: ErrorCode.invalid_producer_epoch,
        errors.TransactionAborted: ErrorCode.invalid_txn_state,
        errors.StorageFull: ErrorCode.kafka_storage_error,
        errors.StorageFailed: ErrorCode.kafka_storage_error,
        errors.CommitFenced: ErrorCode.illegal_generation,
        errors.UnknownMember: ErrorCode.unknown_member_id,
        errors.InvalidGroupName: ErrorCode.invalid_group_id,
        errors.UnknownGroup: ErrorCode.group_id_not_found,
        errors.GroupNotEmpty: ErrorCode.non_empty_group,
        errors.CoordinatorLoading: ErrorCode.coordinator_load_in_progress,
        errors.InvalidConfig: ErrorCode.invalid_config,
        errors.InvalidRecord: ErrorCode.invalid_record,
        errors.InvalidRequest: ErrorCode.invalid_request,
        errors.InvalidSchema: ErrorCode.invalid_record,
        errors.Unauthenticated: ErrorCode.sasl_authentication_failed,
        errors.QuotaExceeded: ErrorCode.policy_violation,
        errors.TooManyKeys: ErrorCode.policy_violation,
        errors.ClusterReadOnly: ErrorCode.policy_violation,
    }
)

_FORBIDDEN: Final = MappingProxyType(
    {
        "topic": ErrorCode.topic_authorization_failed,
        "group": ErrorCode.group_authorization_failed,
        "transaction": ErrorCode.transactional_id_authorization_failed,
    }
)


def explained(code: ErrorCode, reason: object) -> ErrorCode:
    """Return `code`, and note its reason, which is logged if the current request is answered
    with this code.
    """
    REASONS.get({}).setdefault(code, str(reason))
    return code


def code_of(error: MillpondError) -> ErrorCode:
    """Return Kafka's code for an error. A retriable error without a code of its own becomes a timeout."""
    if isinstance(error, Forbidden):
        code = _FORBIDDEN.get(error.resource.partition(":")[0], ErrorCode.cluster_authorization_failed)
    else:
        other = ErrorCode.request_timed_out if error.retriable else ErrorCode.unknown_server_error
        code = _CODES.get(type(error), other)
    return explained(code, error)
