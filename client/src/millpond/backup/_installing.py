"""Creates a snapshot's topics in a cluster, and gives it the snapshot's scheduled messages."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from millpond._core.cluster_view import ClusterView
from millpond._transport.admin import topics as admin
from millpond._transport.backup import restoring as calls
from millpond._transport.connection.connection import Connection
from millpond.wire.origins import EARLIER_NOTE
from millpond.wire.rebalance_throttle import decode_throttle


async def create_topic(
    connection: Connection, request: Mapping[str, Any], owner: Mapping[str, Any] | None
) -> list[str]:
    """Create a topic as a snapshot's request describes it. `owner` is the request of the topic whose
    companion it is, which has to exist. Returns notes on what differs.
    """
    name = request["name"]
    config = config_for(connection.view, request)
    if decode_throttle(int(config.get("catch_up_rate", -1))):  # it belongs to a rebalance of the source
        del config["catch_up_rate"]
    replicas, min_insync = replication_for(connection.view, request)
    notes = []
    if replicas < request["replicas"]:
        notes.append(f"{name} has {replicas} replicas instead of {request['replicas']}")
    if owner is None:
        await admin.create_topic(
            connection,
            name,
            connection.deadline(None),
            partitions=request["partitions"],
            replicas=replicas,
            min_insync=min_insync,
            config=config,
        )
        return notes
    flush = config.pop("flush", "commit")  # it is fixed when a topic is created
    await admin.create_companion(
        connection,
        connection.view.topics[owner["name"]],
        name,
        connection.deadline(None),
        request["partitions"],
        flush=flush,
    )
    inherited = owner.get("config", {}).keys() - config.keys()
    await admin.alter_topic(
        connection,
        name,
        connection.deadline(None),
        partitions=None,
        config=config,
        unset=sorted(inherited - {"cleanup_policy", "flush"}),
        min_insync=None,
        reorder_keys=True,  # restored records keep their partitions
    )
    return notes


def config_for(view: ClusterView, request: Mapping[str, Any]) -> dict[str, str]:
    """Return the settings for a copy of a topic. A copy with fewer replicas remembers the replication of its
    source, so that the programs which declare it still start (rule 81).
    """
    config = dict(request.get("config", {}))
    if replication_for(view, request) != (request["replicas"], request["min_insync"]):
        words = [f"{key}={request[key]}" for key in ("replicas", "min_insync")]
        config[EARLIER_NOTE] = " ".join(dict.fromkeys([*config.get(EARLIER_NOTE, "").split(), *words]))
    return config


def replication_for(view: ClusterView, request: Mapping[str, Any]) -> tuple[int, int]:
    """Return a topic's `replicas` and `min_insync` for a cluster that may have fewer brokers.

    A broker that only restarts counts, as it does for any new topic. Otherwise the topic would lack a replica
    for good, and the next outage of another broker would stop it.
    """
    partitions = [partition for topic in view.topics.values() for partition in topic.partitions]
    holders = {broker_id for partition in partitions for broker_id in partition.replicas}
    staying = [broker for broker in view.brokers.values() if not broker.leaving]
    running = {broker.id for broker in staying if broker.state == "running"}
    expected = running | {broker.id for broker in staying if broker.voter or broker.id in holders}
    replicas = min(request["replicas"], len(expected))
    if replicas == request["replicas"] and len(running) >= request["min_insync"]:
        return replicas, request["min_insync"]
    return replicas, min(request["min_insync"], replicas // 2 + 1)


async def replay_requests(
    connection: Connection, requests: Mapping[str, Any], kinds: Sequence[str], now_ms: int
) -> list[str]:
    """Send the requests of these kinds. Return a note for each that was refused."""
    return [
        f"left as it was: {refusal}"
        for kind in kinds
        for request in requests.get(kind, ())
        if (refusal := await calls.repeat(connection, kind, request, now_ms))
    ]


async def schedule_again(
    connection: Connection,
    snapshot_id: str,
    old_ids: Mapping[str, str],
    pages: Iterable[tuple[int, bytes]],
    *,
    is_dry: bool = False,
    keeps_missed_runs: bool = False,
) -> tuple[int, list[str]]:
    """Schedule a snapshot's messages for the topics in `old_ids`, each once, however often this is called.
    Returns how many it has scheduled, and what was refused.
    """
    known = connection.view
    ids = {
        bytes.fromhex(old_id): b"" if is_dry else known.topics[name].topic_id
        for name, old_id in old_ids.items()
    }
    names = {bytes.fromhex(old_id): known.full_name(name) for name, old_id in old_ids.items()}
    found = calls.waiting(pages, ids, names, keeps_missed_runs=keeps_missed_runs)
    # The name by which repeated runs schedule each message only once. It includes the new topic ids,
    # because the topics may be deleted and restored again.
    once = b"".join((snapshot_id.encode(), *sorted(ids.values())))
    refusals = Counter[str]()
    for partition, messages in () if is_dry else found.items():
        refusals.update(await calls.schedule(connection, partition, messages, once))
    missing = [f"scheduled messages were refused ({count}): {why}" for why, count in refusals.items()]
    return sum(map(len, found.values())) - refusals.total(), missing
