"""The cluster's metadata as a deterministic state machine, which only `apply` changes.

All brokers apply the same commands in the same order, and must get the same image with every version of this
program that can read those commands. Therefore:

- `apply` uses no clock, no randomness and no unordered iteration.
- It never raises for a command. A refusal is a result, the same on all brokers. An exception here is a bug,
  and ends the process before images diverge.
- Refusals are stored in the image. So their texts, and the order of the checks that raise them, never change
  in this module or in those that it imports (see `tests/architecture/test_refusals.py`).
- Changing the effect of a command that may exist in a log takes a new feature level.

`apply` must be called for each committed command.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final

from millpond.wire.errors import (
    FencedEpoch,
    InternalError,
    InvalidRequest,
    MillpondError,
    UnsupportedFormat,
)
from millpond.wire.feature_levels import FEATURE_LEVEL, GROUP_REPAIRS_LEVEL, GROWTH_LEVEL
from millpond_broker.core.metadata import (
    balancing,
    brokers,
    credentials,
    erasures,
    growths,
    issuers,
    key_writers,
    leaving,
    queues,
    replicas,
    rights,
    roles,
    topics,
)
from millpond_broker.core.metadata.commands import (
    ID_BYTES,
    AddPartitions,
    AddSession,
    AddVoter,
    AllocateProducerIds,
    AlterPartitions,
    Barrier,
    BeginErasure,
    BeginGrowth,
    ChangeMembers,
    ChangePartitions,
    ChangePausedKeys,
    ChangeQuota,
    ChangeRules,
    ClaimController,
    Command,
    ConfirmErasure,
    CreateTopic,
    DeleteQueue,
    DeleteTopic,
    DeleteUser,
    ElectLeaders,
    EndGrowth,
    Envelope,
    FenceBroker,
    FinishReassignments,
    ForgetBroker,
    GiveUpPartitions,
    InitCluster,
    MoveCluster,
    RaiseFeatureLevel,
    ReassignPartitions,
    RecordErasureTrims,
    RecordGroupAction,
    RecordKeyWriter,
    RecordTrim,
    RegisterBroker,
    RemoveIssuer,
    RemoveVoter,
    RequestKeys,
    RevokeToken,
    SetAgreedTime,
    SetBalancing,
    SetIssuer,
    SetLeaving,
    SetQueue,
    SetQueueDefaults,
    SetRole,
    SetToken,
    SetTopicConfig,
    SetUser,
    StopBroker,
    StoreKeys,
    Undecodable,
    UnfenceBroker,
)
from millpond_broker.core.metadata.history import with_history
from millpond_broker.core.metadata.image import (
    EMPTY,
    BrokerImage,
    BrokerState,
    MetadataImage,
    PartitionImage,
    ProposerImage,
    TopicImage,
    frozen,
)
from millpond_broker.core.metadata.results import Applied, CommandResult, Refused, RefusedItem
from millpond_broker.core.metadata.snapshot import digest, from_snapshot, to_snapshot
from millpond_broker.core.metadata.stored_levels import (
    ACCESS_LEVEL,
    BALANCING_LEVEL,
    CLOCKS_LEVEL,
    ERASURES_LEVEL,
    ISSUERS_LEVEL,
    KEY_WRITERS_LEVEL,
    LEAVING_LEVEL,
    MOVE_THROTTLE_LEVEL,
    OTHER_KEYS_LEVEL,
    OWNERS_LEVEL,
    PAUSED_KEYS_LEVEL,
    PROPOSERS_LEVEL,
    QUEUE_SETTINGS_LEVEL,
    REPLICAS_LEVEL,
    REPLICATION_LEVEL,
    ROLES_LEVEL,
    TRIMS_LEVEL,
)

__all__ = [
    "EMPTY",
    "Applied",
    "BrokerImage",
    "BrokerState",
    "CommandResult",
    "MetadataImage",
    "PartitionImage",
    "ProposerImage",
    "Refused",
    "RefusedItem",
    "TopicImage",
    "apply",
    "digest",
    "from_snapshot",
    "may_have_forgotten",
    "to_snapshot",
]

PROPOSERS_MAX: Final = 64
"""The number of proposers whose results are remembered. Larger clusters remember more: see `proposers_max`.

Each incarnation of a broker is a proposer. If its voter proposes barriers, it does so as a second proposer.
"""
RESULTS_REMEMBERED: Final = 256
"""The number of results remembered for each proposer. It equals the number of proposals that a proposer may
have in progress at once, so that each of them can be retried.
"""
PROPOSAL_TOO_OLD: Final = "this proposal is too old for its outcome to be known"

_WITHOUT_EPOCH_CHECK: Final = (InitCluster, ClaimController, Barrier, AddVoter, RemoveVoter, MoveCluster)
"""Commands that need no controller, and whose controller epoch is not checked."""

LEVEL_OF: Final[dict[type, int]] = {
    FenceBroker: REPLICATION_LEVEL,
    UnfenceBroker: REPLICATION_LEVEL,
    StopBroker: REPLICATION_LEVEL,
    AlterPartitions: REPLICATION_LEVEL,
    GiveUpPartitions: REPLICATION_LEVEL,
    ElectLeaders: REPLICATION_LEVEL,
    ReassignPartitions: REPLICATION_LEVEL,
    FinishReassignments: REPLICATION_LEVEL,
    SetQueue: QUEUE_SETTINGS_LEVEL,
    DeleteQueue: QUEUE_SETTINGS_LEVEL,
    SetQueueDefaults: QUEUE_SETTINGS_LEVEL,
    SetToken: ACCESS_LEVEL,
    RevokeToken: ACCESS_LEVEL,
    SetUser: ACCESS_LEVEL,
    DeleteUser: ACCESS_LEVEL,
    ChangeRules: ACCESS_LEVEL,
    ChangeMembers: ACCESS_LEVEL,
    ChangeQuota: ACCESS_LEVEL,
    SetLeaving: LEAVING_LEVEL,
    ForgetBroker: LEAVING_LEVEL,
    SetAgreedTime: CLOCKS_LEVEL,
    SetBalancing: BALANCING_LEVEL,
    SetRole: ROLES_LEVEL,
    SetIssuer: ISSUERS_LEVEL,
    RemoveIssuer: ISSUERS_LEVEL,
    RequestKeys: ISSUERS_LEVEL,
    StoreKeys: ISSUERS_LEVEL,
    AddSession: ISSUERS_LEVEL,
    RecordTrim: TRIMS_LEVEL,
    RecordKeyWriter: KEY_WRITERS_LEVEL,
    ChangePausedKeys: PAUSED_KEYS_LEVEL,
    BeginErasure: ERASURES_LEVEL,
    RecordErasureTrims: ERASURES_LEVEL,
    ConfirmErasure: ERASURES_LEVEL,
    RecordGroupAction: GROUP_REPAIRS_LEVEL,
    BeginGrowth: GROWTH_LEVEL,
    EndGrowth: GROWTH_LEVEL,
}
"""The feature level that each command needs. Commands of the first level are not listed."""

_Handler = Callable[[MetadataImage, int, Any], tuple[MetadataImage, Applied]]


def _refuse_undecodable(
    _image: MetadataImage, _index: int, command: Undecodable
) -> tuple[MetadataImage, Applied]:
    raise UnsupportedFormat(what=command.reason)


def _change_nothing(image: MetadataImage, _index: int, _command: Command) -> tuple[MetadataImage, Applied]:
    return image, Applied()


HANDLERS: Final[dict[type, _Handler]] = {
    InitCluster: brokers.init_cluster,
    RegisterBroker: brokers.register_broker,
    ClaimController: brokers.claim_controller,
    AllocateProducerIds: brokers.allocate_producer_ids,
    CreateTopic: topics.create_topic,
    DeleteTopic: topics.delete_topic,
    AddPartitions: topics.add_partitions,
    BeginGrowth: growths.begin_growth,
    EndGrowth: growths.end_growth,
    SetTopicConfig: topics.set_topic_config,
    RecordTrim: topics.record_trim,
    RecordKeyWriter: key_writers.record_key_writer,
    ChangePartitions: topics.change_partitions,
    Barrier: _change_nothing,
    RecordGroupAction: _change_nothing,
    AddVoter: brokers.add_voter,
    RemoveVoter: brokers.remove_voter,
    MoveCluster: brokers.move_cluster,
    RaiseFeatureLevel: brokers.raise_feature_level,
    FenceBroker: brokers.fence_broker,
    UnfenceBroker: brokers.unfence_broker,
    StopBroker: brokers.stop_broker,
    AlterPartitions: replicas.alter_partitions,
    GiveUpPartitions: replicas.give_up_partitions,
    ElectLeaders: replicas.elect_leaders,
    ReassignPartitions: replicas.reassign_partitions,
    FinishReassignments: replicas.finish_reassignments,
    SetQueue: queues.set_queue,
    DeleteQueue: queues.delete_queue,
    SetQueueDefaults: queues.set_queue_defaults,
    ChangePausedKeys: queues.change_paused_keys,
    BeginErasure: erasures.begin_erasure,
    RecordErasureTrims: erasures.record_trims,
    ConfirmErasure: erasures.confirm_erasure,
    SetToken: credentials.set_token,
    RevokeToken: credentials.revoke_token,
    SetUser: credentials.set_user,
    DeleteUser: credentials.delete_user,
    ChangeRules: rights.change_rules,
    ChangeMembers: rights.change_members,
    ChangeQuota: rights.change_quota,
    SetLeaving: leaving.set_leaving,
    ForgetBroker: leaving.forget_broker,
    SetAgreedTime: brokers.set_agreed_time,
    SetBalancing: balancing.set_balancing,
    SetRole: roles.set_role,
    SetIssuer: issuers.set_issuer,
    RemoveIssuer: issuers.remove_issuer,
    RequestKeys: issuers.request_keys,
    StoreKeys: issuers.store_keys,
    AddSession: issuers.add_session,
    Undecodable: _refuse_undecodable,
}
"""The effect of each command. A handler takes the image, the command's index in the log and the command, and
returns the changed image with its result. To refuse the command, it raises a MillpondError.
"""


def apply(image: MetadataImage, index: int, envelope: Envelope) -> tuple[MetadataImage, CommandResult]:
    """Return the next image, whose version is `index`, and the result of the command.

    Indexes increase, but not always by one, because some entries of the log contain no command. A repeated
    proposal changes only the version, and gets the result of its first application (rule 12).
    """
    assert index > image.version, "commands are applied once, in order"
    envelope = _undecodable_if_above_level(image, envelope)
    earlier = earlier_result(image, envelope)
    if earlier is not None:
        return replace(image, version=index), earlier
    changed, result = _execute(image, index, envelope)
    if _should_remember(image, envelope.command, result):
        changed = replace(changed, proposers=frozen(_proposers_with_result(image, index, envelope, result)))
    is_event = isinstance(envelope.command, RecordGroupAction) and isinstance(result, Applied)
    return with_history(image, replace(changed, version=index), envelope.command, is_event=is_event), result


def _undecodable_if_above_level(image: MetadataImage, envelope: Envelope) -> Envelope:
    """Treat a command above the cluster's feature level as undecodable, as older versions would."""
    command = envelope.command
    level = level_of(command)
    if envelope.role_since is not None:
        level = max(level, ROLES_LEVEL)
    if image.feature_level >= level:
        return envelope
    # The text must equal the one in `metadata.command_codec.decode`, with which older versions refuse it.
    return replace(
        envelope, command=Undecodable("a command, or a field of one, that this version does not know")
    )


def level_of(command: Command | Undecodable) -> int:
    """Return the feature level that a command needs with the fields that are set in it."""
    match command:
        case RegisterBroker(feature_level=0, previous_epoch=0, cuts=()):
            return 0
        case RegisterBroker():
            return REPLICATION_LEVEL
        case CreateTopic() if command.owner_id:
            return OWNERS_LEVEL
        case SetUser(other_keys=(_, *_)):
            return OTHER_KEYS_LEVEL
        case ReassignPartitions() if any(item.throttle for item in command.reassignments):
            return MOVE_THROTTLE_LEVEL
        case SetTopicConfig(replicas=int()):
            return REPLICAS_LEVEL
        case SetTopicConfig():
            return 0 if command.min_insync is None else REPLICATION_LEVEL
        case _:
            return LEVEL_OF.get(type(command), 0)


def _should_remember(image: MetadataImage, command: Command | Undecodable, result: CommandResult) -> bool:
    """Whether a proposal's result is stored in the image, for retries."""
    if isinstance(command, Undecodable):
        return False  # its proposer id may be damaged too
    if isinstance(command, RaiseFeatureLevel) and isinstance(result, Refused):
        # At level 1, other voters may be unable to decode this command, and then store nothing for it.
        return image.feature_level >= REPLICATION_LEVEL
    return True


def _execute(image: MetadataImage, index: int, envelope: Envelope) -> tuple[MetadataImage, CommandResult]:
    """Run the command's handler. After a refusal, return the image unchanged."""
    command = envelope.command
    try:
        _check_envelope(image, envelope)
        return HANDLERS[type(command)](image, index, command)
    except MillpondError as error:
        return image, Refused.of(error)


def _check_envelope(image: MetadataImage, envelope: Envelope) -> None:
    """Refuse a proposal that is malformed, too early, from another controller's epoch (rule 12), or for
    another role (rule M1).
    """
    command = envelope.command
    epoch = envelope.controller_epoch
    if isinstance(command, Undecodable):
        return
    if len(envelope.proposer) != ID_BYTES or envelope.sequence < 1:
        raise InvalidRequest(reason="a proposal is named by 16 bytes and a sequence from 1 on")
    if not isinstance(command, InitCluster) and image.cluster_id is None:
        raise InvalidRequest(reason="there is no cluster yet")
    if image.feature_level > FEATURE_LEVEL:
        raise UnsupportedFormat(what=f"feature level {image.feature_level}; this version has {FEATURE_LEVEL}")
    if isinstance(command, _WITHOUT_EPOCH_CHECK):
        return
    if epoch < image.controller_epoch:
        raise FencedEpoch(epoch=epoch, current=image.controller_epoch)
    if epoch > image.controller_epoch:
        raise InvalidRequest(reason=f"controller epoch {epoch} has not been claimed")
    if envelope.role_since is not None:
        roles.check_since(image.role, envelope.role_since)


# --- retries (rule 12: a proposal is applied once, whatever its first outcome was) ---------------------


def earlier_result(image: MetadataImage, envelope: Envelope) -> CommandResult | None:
    """Return the result of an earlier application of the same proposal, or None if the proposal is new.

    If the proposal is older than all remembered results of its proposer, it may or may not have been applied.
    The result is then a refusal.
    """
    proposer = image.proposers.get(envelope.proposer)
    if proposer is None or isinstance(envelope.command, Undecodable):
        return None
    if envelope.sequence < proposer.forgotten_below:
        return Refused.of(InternalError(reason=PROPOSAL_TOO_OLD))
    return next((result for sequence, result in proposer.results if sequence == envelope.sequence), None)


def proposers_max(image: MetadataImage) -> int:
    """Return how many proposers are remembered: enough for every broker to start again during one retry."""
    if image.feature_level < PROPOSERS_LEVEL:
        return PROPOSERS_MAX
    return max(PROPOSERS_MAX, 2 * len(image.brokers))


def may_have_forgotten(image: MetadataImage, since: int) -> bool:
    """Whether the result of a proposal that was applied after version `since` may have been dropped.

    A proposer is dropped only when the table is full, and only if all others have proposed later. So after
    such a drop, every remembered proposer has a `last_index` beyond `since`. The size is compared with the
    lowest bound, `PROPOSERS_MAX`, because the cluster may have grown since the drop.
    """
    proposers = image.proposers.values()
    return len(proposers) >= PROPOSERS_MAX and all(proposer.last_index > since for proposer in proposers)


def _proposers_with_result(
    image: MetadataImage, index: int, envelope: Envelope, result: CommandResult
) -> dict[bytes, ProposerImage]:
    """Return the table of proposers with one more result. The oldest result or proposer may give way."""
    proposers = dict(image.proposers)
    if len(envelope.proposer) != ID_BYTES or envelope.sequence < 1:
        return proposers  # a malformed proposal has no name to be remembered by
    results: list[tuple[int, CommandResult]] = []
    forgotten_below = 0
    known = proposers.get(envelope.proposer)
    if known is not None:
        results.extend(known.results)
        forgotten_below = known.forgotten_below
    results.append((envelope.sequence, result))
    results.sort(key=lambda entry: entry[0])  # by sequence: proposals may be applied out of order
    dropped = results[:-RESULTS_REMEMBERED]
    kept = results[-RESULTS_REMEMBERED:]
    if dropped:
        last_dropped_sequence, _ = dropped[-1]
        forgotten_below = last_dropped_sequence + 1
    proposers[envelope.proposer] = ProposerImage(index, forgotten_below, tuple(kept))
    if len(proposers) > proposers_max(image):
        # Indexes are distinct, so all voters drop the same proposer.
        del proposers[min(proposers, key=lambda name: proposers[name].last_index)]
    return proposers
