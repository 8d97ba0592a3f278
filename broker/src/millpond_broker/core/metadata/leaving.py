"""The handlers of commands about brokers that leave the cluster, or have lost their disk (rule 46)."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from millpond.wire.errors import InvalidRequest
from millpond_broker.core.metadata.brokers import TEXT_CHARACTERS_MAX, with_broker
from millpond_broker.core.metadata.commands import ForgetBroker, SetLeaving
from millpond_broker.core.metadata.erasures import without_broker
from millpond_broker.core.metadata.image import MetadataImage, frozen
from millpond_broker.core.metadata.partition_transitions import after_disk_loss, has_last_copy
from millpond_broker.core.metadata.replicas import map_partitions, members
from millpond_broker.core.metadata.results import Applied

NAMED_MAX: Final = 3
"""How many partitions a refusal names."""


def set_leaving(image: MetadataImage, _index: int, command: SetLeaving) -> tuple[MetadataImage, Applied]:
    """Mark these brokers as leaving, and no others."""
    if unknown := sorted(set(command.broker_ids) - image.brokers.keys()):
        raise InvalidRequest(reason=f"broker {unknown[0]} is not a member of the cluster")
    for broker in image.brokers.values():
        if broker.is_leaving != (broker.broker_id in command.broker_ids):
            image = with_broker(image, replace(broker, is_leaving=not broker.is_leaving))
    return image, Applied()


def forget_broker(image: MetadataImage, _index: int, command: ForgetBroker) -> tuple[MetadataImage, Applied]:
    """Abandon a broker's data directory. That directory can never register again, since another may have
    replaced it.
    """
    broker_id = command.broker_id
    successor = command.successor
    broker = image.brokers.get(broker_id)
    is_repetition = broker is not None and broker.directory_id == successor
    if successor and is_repetition:
        return image, Applied()
    is_successor_too_long = len(successor) > TEXT_CHARACTERS_MAX
    if broker is None or broker.directory_id != command.directory_id or is_successor_too_long:
        raise InvalidRequest(reason=f"broker {broker_id} does not have this data directory")
    if not broker.is_lost:
        raise InvalidRequest(reason=f"broker {broker_id} is still running")
    image = without_broker(image, broker_id)
    if not successor and broker_id not in members(image):
        # The broker has neither replicas nor a vote, so it can be removed altogether.
        others = {key: other for key, other in image.brokers.items() if key != broker_id}
        return replace(image, brokers=frozen(others)), Applied()
    if not command.loses_records:
        _check_nothing_is_lost(image, command)
    had_vote = broker_id in image.voters or broker.regains_vote
    regains_vote = bool(successor) and had_vote
    image = with_broker(image, replace(broker, directory_id=successor, regains_vote=regains_vote))
    image = map_partitions(image, broker_id, lambda _topic, _number, old: after_disk_loss(old, broker_id))
    return image, Applied()


def _check_nothing_is_lost(image: MetadataImage, command: ForgetBroker) -> None:
    """Raise InvalidRequest if the directory may have the only copy of records, or has no successor to take
    over its replicas and its vote.
    """
    broker_id = command.broker_id
    endangered = sorted(
        f"{topic.name}-{number}"
        for topic in image.topics.values()
        for number, partition in enumerate(topic.partitions)
        if has_last_copy(partition, broker_id)
    )
    if endangered:
        names = ", ".join(endangered[:NAMED_MAX])
        if len(endangered) > NAMED_MAX:
            names += " and more"
        raise InvalidRequest(
            reason=f"the data directory of broker {broker_id} has the only copy of records in {names}; put it"
            f" back, or give them up: millpond cluster forget {broker_id} --lose-records"
        )
    if not command.successor:
        raise InvalidRequest(
            reason=f"broker {broker_id} has replicas or a vote; first: millpond cluster rebalance --without"
            f" {broker_id}, and millpond cluster remove-voter {broker_id}"
        )
