"""Converts the image to plain values and back, and computes its digest.

Plain values are dicts with text keys, lists, texts, integers and None, which any encoding supports; bytes are
written in hex. Derived values are omitted, such as effective settings and ids by name.

Brokers of different versions compare digests, so equal images must give equal values in every version. A
field that a later feature level adds is therefore left out while it has its default.

`metadata.command_codec` encodes the values as JSON, and `metadata.room` measures topics.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from typing import Any, Final

import msgspec

from millpond.wire.errors import ErrorCode
from millpond_broker.core.metadata import access
from millpond_broker.core.metadata.commands import Voter
from millpond_broker.core.metadata.image import (
    PRIMARY,
    Balancing,
    BrokerImage,
    BrokerState,
    ClusterRole,
    Erasure,
    Growing,
    MetadataImage,
    PartitionImage,
    ProposerImage,
    TopicImage,
    Truncation,
    frozen,
)
from millpond_broker.core.metadata.results import Applied, CommandResult, Refused, RefusedItem, Value
from millpond_broker.core.metadata.stored_levels import REPLICATION_LEVEL
from millpond_broker.core.metadata.topic_config import TopicConfig
from millpond_broker.core.queues.paused_keys import PausedKeys
from millpond_broker.core.queues.settings import DEFAULTS, QueueSettings, changed, to_pairs

FORMAT: Final = 2
"""The format of the plain values. Greater ones are refused. An image of feature level 1 is written in format
1, as by versions that support no other, so that the digests are equal."""
DIGEST_BYTES: Final = 16


def digest(image: MetadataImage) -> bytes:
    """Return a digest that is the same for equal images in all processes and versions. Brokers compare images
    by it.
    """
    text = json.dumps(to_snapshot(image), sort_keys=True, separators=(",", ":"))
    return hashlib.blake2b(text.encode(), digest_size=DIGEST_BYTES).digest()


def topic_bytes(topic: TopicImage) -> int:
    """Return how many bytes a topic takes in a snapshot, without its paused keys."""
    return len(json.dumps({topic.topic_id.hex(): _topic_values(topic)}, separators=(",", ":")))


def to_snapshot(image: MetadataImage) -> dict[str, Any]:
    """Convert an image to plain values."""
    # Optional parts are left out when empty, so that the snapshot equals that of older versions.
    optional = _queue_values("queue_defaults", image.queue_defaults) | access.to_values(image.access)
    if image.agreed_at_ms:
        optional["agreed_at_ms"] = image.agreed_at_ms
    if image.balancing != Balancing():
        optional["balancing"] = asdict(image.balancing)
    if image.role != PRIMARY:
        optional["role"] = _role_values(image.role)
    if image.last_erasure:
        optional["last_erasure"] = image.last_erasure
    if image.erasures:
        optional["erasures"] = json.loads(msgspec.json.encode(image.erasures))
    return optional | {
        "format": FORMAT if _is_replicated(image) else 1,
        "version": image.version,
        "cluster_id": None if image.cluster_id is None else image.cluster_id.hex(),
        "feature_level": image.feature_level,
        "voters": {str(key): [voter.directory_id, voter.address] for key, voter in image.voters.items()},
        "controller_id": image.controller_id,
        "controller_epoch": image.controller_epoch,
        "brokers": {
            str(key): _broker_values(broker, _is_replicated(image)) for key, broker in image.brokers.items()
        },
        "topics": {
            key.hex(): _topic_values(topic) | _paused_key_values(topic) for key, topic in image.topics.items()
        },
        "next_producer_id": image.next_producer_id,
        "proposers": {key.hex(): _proposer_values(proposer) for key, proposer in image.proposers.items()},
    }


def from_snapshot(values: Mapping[str, Any]) -> MetadataImage:
    """Convert plain values back to an image. Raises ValueError for an unsupported format."""
    if not 1 <= values["format"] <= FORMAT:
        raise ValueError(f"metadata snapshot of format {values['format']}; this version has {FORMAT}")
    topics = {bytes.fromhex(key): _to_topic(key, topic) for key, topic in sorted(values["topics"].items())}
    return MetadataImage(
        version=values["version"],
        cluster_id=None if values["cluster_id"] is None else bytes.fromhex(values["cluster_id"]),
        feature_level=values["feature_level"],
        voters=frozen(
            {key: _to_voter(key, values["voters"][str(key)]) for key in sorted(map(int, values["voters"]))}
        ),
        controller_id=values["controller_id"],
        controller_epoch=values["controller_epoch"],
        brokers=frozen(
            {key: _to_broker(key, values["brokers"][str(key)]) for key in sorted(map(int, values["brokers"]))}
        ),
        topics=frozen(topics),
        topic_ids=frozen({topic.name: key for key, topic in topics.items()}),
        next_producer_id=values["next_producer_id"],
        proposers=frozen(
            {bytes.fromhex(key): _to_proposer(proposer) for key, proposer in values["proposers"].items()}
        ),
        queue_defaults=_to_queues(values.get("queue_defaults", {}), {}),
        access=access.from_values(values),
        agreed_at_ms=values.get("agreed_at_ms", 0),
        balancing=Balancing(**values.get("balancing", {})),
        role=_to_role(values["role"]) if "role" in values else PRIMARY,
        erasures=msgspec.convert(values.get("erasures", ()), tuple[Erasure, ...]),
        last_erasure=values.get("last_erasure", 0),
    )


def _role_values(role: ClusterRole) -> dict[str, Any]:
    ids = {"other_cluster_id": role.other_cluster_id.hex(), "staging_id": role.staging_id.hex()}
    return asdict(role) | ids


def _to_role(values: Mapping[str, Any]) -> ClusterRole:
    ids = {key: bytes.fromhex(values[key]) for key in ("other_cluster_id", "staging_id")}
    return ClusterRole(**{**values, **ids})


def _to_voter(broker_id: int, values: Any) -> Voter:
    if isinstance(values, str):  # older snapshots of a single voter have only its directory id
        return Voter(broker_id, values, "")
    directory_id, address = values
    return Voter(broker_id, directory_id, address)


def _is_replicated(image: MetadataImage) -> bool:
    return image.feature_level >= REPLICATION_LEVEL


def _broker_values(broker: BrokerImage, is_replicated: bool) -> dict[str, Any]:
    optional: dict[str, Any] = {}
    if is_replicated:
        optional["feature_level"] = broker.feature_level
        optional["since"] = broker.since
    if broker.is_leaving:
        optional["is_leaving"] = True
    if broker.regains_vote:
        optional["regains_vote"] = True
    return optional | {
        "epoch": broker.epoch,
        "incarnation": broker.incarnation.hex(),
        "directory_id": broker.directory_id,
        "address": broker.address,
        "peer_address": broker.peer_address,
        "rack": broker.rack,
        "version": broker.version,
        "state": broker.state.value,
    }


def _to_broker(broker_id: int, values: Mapping[str, Any]) -> BrokerImage:
    plain_fields = {key: value for key, value in values.items() if key not in ("incarnation", "state")}
    return BrokerImage(
        broker_id=broker_id,
        incarnation=bytes.fromhex(values["incarnation"]),
        state=BrokerState(values["state"]),
        **plain_fields,
    )


def _queue_values(key: str, queues: Mapping[str, QueueSettings]) -> dict[str, Any]:
    """Return the queues under `key`, or an empty dict if there are none, as before level 4."""
    if not queues:
        return {}
    return {key: {name: dict(to_pairs(settings)) for name, settings in queues.items()}}


def _paused_key_values(topic: TopicImage) -> dict[str, Any]:
    """Return the pages of paused keys by group, or an empty dict if there are none, as before level 28."""
    pages = {
        group: PausedKeys.of(settings.paused_keys).pages()
        for group, settings in topic.queues.items()
        if settings.paused_keys
    }
    return {"paused_keys": pages} if pages else {}


def _to_queues(
    values: Mapping[str, Mapping[str, str]], paused_keys: Mapping[str, Sequence[str]]
) -> Mapping[str, QueueSettings]:
    queues = {name: changed(DEFAULTS, tuple(values[name].items())) for name in sorted(values)}
    for name, pages in paused_keys.items():
        queues[name] = replace(queues[name], paused_keys=PausedKeys.from_pages(pages))
    return frozen(queues)


def _topic_values(topic: TopicImage) -> dict[str, Any]:
    trims = {"trimmed_to": [*map(list, topic.trimmed_to.items())]} if topic.trimmed_to else {}
    return (
        _queue_values("queues", topic.queues)
        | trims
        | ({"last_erasure": topic.last_erasure} if topic.last_erasure else {})
        | (
            {"growing": [topic.growing.number, *map(list, topic.growing.assignments)]}
            if topic.growing
            else {}
        )
        | {
            "name": topic.name,
            "replicas": topic.replicas,
            "min_insync": topic.min_insync,
            "config": dict(topic.config_set),
            "partitions": [_partition_values(state) for state in topic.partitions],
        }
    )


def _partition_values(state: PartitionImage) -> list[Any]:
    """Return a partition as a list of six values, followed by a dict if any rarely set field is set."""
    values: list[Any] = [
        state.leader,
        state.leader_epoch,
        state.partition_epoch,
        list(state.replicas),
        list(state.isr),
        list(state.elr),
    ]
    if rare := _rarely_set_fields(state):
        values.append(rare)
    return values


def _rarely_set_fields(state: PartitionImage) -> dict[str, Any]:
    """Return the fields that are rarely set. None of them is used before level 2."""
    values = {
        "last_leader": state.last_leader,
        "recovering_epoch": state.recovering_epoch,
        "adding": list(state.adding) or None,
        "removing": list(state.removing) or None,
        "cuts": [[cut.broker_id, cut.last_epoch, cut.end] for cut in state.cuts] or None,
        "floors": [list(floor) for floor in state.floors] or None,
        "is_offline": True if state.is_offline else None,
        "unverified": list(state.unverified) or None,
        "unverified_epoch": state.unverified_epoch,
        "throttle": state.throttle or None,
    }
    return {key: value for key, value in values.items() if value is not None}


def _to_topic(topic_id: str, values: Mapping[str, Any]) -> TopicImage:
    growing = values.get("growing")
    return TopicImage(
        topic_id=bytes.fromhex(topic_id),
        name=values["name"],
        replicas=values["replicas"],
        min_insync=values["min_insync"],
        config=TopicConfig.parse(values["config"]),
        config_set=tuple(sorted(values["config"].items())),
        partitions=tuple(_to_partition(partition) for partition in values["partitions"]),
        queues=_to_queues(values.get("queues", {}), values.get("paused_keys", {})),
        trimmed_to=frozen(dict(values.get("trimmed_to", ()))),
        growing=None if growing is None else Growing(growing[0], tuple(map(tuple, growing[1:]))),
        last_erasure=values.get("last_erasure", 0),
    )


def _to_partition(values: Sequence[Any]) -> PartitionImage:
    leader, leader_epoch, partition_epoch, replicas, isr, elr, *more = values
    rare: dict[str, Any] = more[0] if more else {}
    return PartitionImage(
        leader,
        leader_epoch,
        partition_epoch,
        tuple(replicas),
        tuple(isr),
        tuple(elr),
        last_leader=rare.get("last_leader"),
        recovering_epoch=rare.get("recovering_epoch"),
        adding=tuple(rare.get("adding", ())),
        removing=tuple(rare.get("removing", ())),
        cuts=tuple(Truncation(*cut) for cut in rare.get("cuts", ())),
        floors=tuple((member, epoch) for member, epoch in rare.get("floors", ())),
        is_offline=rare.get("is_offline", False),
        unverified=tuple(rare.get("unverified", ())),
        unverified_epoch=rare.get("unverified_epoch"),
        throttle=rare.get("throttle", 0),
    )


def _proposer_values(proposer: ProposerImage) -> dict[str, Any]:
    return {
        "last_index": proposer.last_index,
        "forgotten_below": proposer.forgotten_below,
        "results": [[sequence, _result_values(result)] for sequence, result in proposer.results],
    }


def _to_proposer(values: Mapping[str, Any]) -> ProposerImage:
    results = tuple((sequence, _to_result(result)) for sequence, result in values["results"])
    return ProposerImage(values["last_index"], values["forgotten_below"], results)


def _result_values(result: CommandResult) -> dict[str, Any]:
    if isinstance(result, Applied):
        return {"applied": _plain_value(result.value)}
    return _refusal_fields(result)


def _to_result(values: Mapping[str, Any]) -> CommandResult:
    if "applied" in values:
        return Applied(_to_value(values["applied"]))
    return _to_refused(values)


def _refusal_fields(refused: Refused) -> dict[str, Any]:
    return {"refused": str(refused.code), "facts": [list(fact) for fact in refused.facts]}


def _to_refused(values: Mapping[str, Any]) -> Refused:
    return Refused(ErrorCode(values["refused"]), tuple((name, value) for name, value in values["facts"]))


def _plain_value(value: Value) -> Any:
    match value:
        case bytes():
            return {"bytes": value.hex()}
        case tuple():
            return [[item.position, _refusal_fields(item.refused)] for item in value]
        case _:
            return value


def _to_value(value: Any) -> Value:
    match value:
        case {"bytes": text}:
            return bytes.fromhex(text)
        case list():
            return tuple(RefusedItem(position, _to_refused(refused)) for position, refused in value)
        case None | int():
            return value
        case _:
            raise ValueError(f"no result has the value {value!r}")
