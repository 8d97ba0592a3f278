"""Fills a broker, a cluster of `millpond up`, or an embedded queue, and prints what is in it as JSON.

`make.py` runs this with the code of earlier versions, so it uses only what they have: `fill.py
broker|queue|up DIRECTORY`.
"""

from __future__ import annotations

import inspect
import json
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

RECORDS = 60
LATER_MS = 300_000_000_000
"""Nine and a half years: the most that may be scheduled is ten."""


def broker(directory: Path) -> dict[str, Any]:
    from millpond.testing import LocalCluster  # noqa: PLC0415 - that of an earlier version

    with LocalCluster(brokers=1, data_dir=directory) as cluster, cluster.sync_client(timeout=30.0) as client:
        return fill(client)


def up(directory: Path) -> dict[str, Any]:
    """Three brokers of `millpond up`."""
    import millpond.sync  # noqa: PLC0415 - that of an earlier version

    command = [sys.executable, "-P", "-m", "millpond", "up", "-o", "json", "--port", "0", "--data", directory]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        while (event := json.loads(process.stdout.readline()))["event"] != "ready":
            pass
        try:
            addresses = ",".join(broker["client"] for broker in event["brokers"])
            with millpond.sync.connect(addresses, timeout=30.0) as client:
                return fill(client)
        finally:
            process.send_signal(signal.SIGINT)


def fill(client: Any) -> dict[str, Any]:
    """What every version can, and what later ones can do as well."""
    client.admin.create_topic("orders", partitions=2, config={"retention_ms": -1, "segment_bytes": 4096})
    found: dict[str, Any] = {"records": []}
    with client.producer() as producer:
        for number in range(RECORDS):
            key, value = f"key {number % 7}", f"value {number}"
            ack = producer.send("orders", value.encode(), key=key.encode(), headers={"n": b"%d" % number})
            found["records"].append([ack.partition, ack.offset, key, value, str(number)])
        client.admin.trim_topic("orders", before=2, partition=0)
        found["records"] = [each for each in found["records"] if each[:2] not in ([0, 0], [0, 1])]
        if hasattr(producer, "schedule"):
            at = round(time.time()) * 1000 + LATER_MS
            later = producer.schedule("orders", b"later", at=at, id="mine", key=b"k")
            found["scheduled"] = [[later.id, at, "k"]]
    if hasattr(client.admin, "list_groups"):
        with client.consumer("orders", group="billing", commit="manual") as consumer:
            taken: list[Any] = []
            while len(taken) < 20:
                taken += consumer.poll(max_records=20 - len(taken), timeout=5.0)
            consumer.commit()
        positions = {str(record.partition): record.offset + 1 for record in taken}
        found["groups"] = {"billing": positions}
    if hasattr(client, "worker"):
        found["queues"] = {"mailers": work(client)}
    if hasattr(client.admin, "create_user"):
        client.admin.create_user("ann", "correct horse")
        client.admin.add_rule("ann", "read", "topic:orders")
        found["users"] = ["ann"]
    if hasattr(client.admin, "register_schema"):
        schema = client.admin.register_schema("orders-value", {"type": "string"})
        found["schemas"] = {"orders-value": schema.id}
        found["committed"] = transact(client)
    if "has_grown" in client.admin.describe_topic("orders").config:
        found["scheduled"] += schedule_in_transactions(client, at + 1)
        found["table"] = grow_and_compact(client)
    if "key_hash" in client.admin.describe_topic("orders").config:
        found["settings"] = {"key_hash": "murmur2", "note.owner": "billing"}
        client.admin.create_topic("mirrored", partitions=2, config=found["settings"])
        with client.consumer("orders", group="team/app:prod", commit="manual") as consumer:
            record = next(iter(consumer))
            consumer.commit(record)
        offsets = client.admin.describe_group("team/app:prod").offsets
        found["groups"]["team/app:prod"] = {str(each.partition): each.committed for each in offsets}
        client.admin.add_rule("ann", "write", "mqtt:sensors/#")
    if "key_index" in client.admin.describe_topic("orders").config:
        client.admin.create_topic(
            "locks", partitions=1, config={"cleanup_policy": "compact", "key_index": "true"}
        )
        table = client.table("locks", lazy=True)
        table.wait(b"expired", table.set(b"expired", b"v", ttl=0.01))
        found["keys"] = {
            "expired": None,
            "held": table.set(b"held", b"v", if_version=0, ttl=5 * LATER_MS / 1000),
        }
    if "idempotency_keys_max" in client.admin.describe_topic("orders").config:
        found["shelved"] = fill_deferred(client)
    if "split_keys" in client.admin.describe_topic("orders").config:
        found["declared"] = {"keys_max": 1, "split_keys": "allow"}
        client.admin.create_topic("altered", partitions=1, config=found["declared"])
        client.admin.alter_topic("altered", config={"keys_max": 2})
        found["queue_settings"] = {"order": "key", "fair": "key"}
        client.admin.alter_queue("altered", "turns", **found["queue_settings"])
    if hasattr(client.admin, "erase"):
        found["customers"] = pause_and_erase(client)
    return found


def pause_and_erase(client: Any) -> dict[str, Any]:
    """Pause the key `ann` of an ordered queue, and erase `bob` from the middle of a batch."""
    settings = {"order": "key", "on_dead": "pause", "depth_per_key": 5}
    keys = [b"ann", b"bob", b"eve"] * 2
    client.admin.create_topic("customers", partitions=1, config={"retention_ms": -1})
    client.admin.alter_queue("customers", "hooks", **settings)
    with client.producer() as producer:
        producer.send_many("customers", keys, keys=keys)
    client.admin.pause_queue("customers", "hooks", keys=[b"ann"])
    client.admin.erase("customers", keys=[b"bob"])
    return {
        "settings": settings,
        "paused": ["ann"],
        "records": [[0, "ann"], [2, "eve"], [3, "ann"], [5, "eve"]],
    }


def fill_deferred(client: Any) -> int:
    """Make ordered jobs wait, with reasons so long that a snapshot is due. Return how many."""
    keys = [b"key %d" % number for number in range(1200)]
    client.admin.create_topic("outage", partitions=1, config={"retention_ms": -1})
    with client.producer() as producer:
        producer.send_many("outage", keys, keys=keys, idempotency_key="all")
    with client.worker("outage", group="patient", order="key", stop="end") as worker:
        for message in worker:
            message.nack(LATER_MS / 1000, "down " * 200)
    time.sleep(2.0)
    return len(keys)


def schedule_in_transactions(client: Any, at: int) -> list[list[Any]]:
    """Commit one and abort one. Return what counts."""
    with client.producer(transactional_id="reminding") as producer:
        for name in ("committed", "aborted"):
            with producer.transaction() as transaction:
                producer.schedule("orders", b"later", at=at, id=name, key=b"k")
                if name == "aborted":
                    producer.cancel("orders", "mine")
                    transaction.abort()
    return [["committed", at, "k"]]


def grow_and_compact(client: Any) -> list[str]:
    """Delete most keys after they have moved to other partitions. Return those that are left."""
    keys = [b"%d" % number for number in range(10)]
    client.admin.create_topic("people", partitions=2)
    with client.producer() as producer:
        producer.send_many("people", [b"here"] * len(keys), keys=keys)
    has_option = "reorder_keys" in inspect.signature(client.admin.alter_topic).parameters
    client.admin.alter_topic("people", partitions=3, **({"reorder_keys": True} if has_option else {}))
    client.admin.alter_topic("people", config={"cleanup_policy": "compact"})
    with client.table("people") as table:
        for key in keys[2:]:
            table.delete(key)
    client.admin.compact_topic("people")
    return ["0", "1"]


def transact(client: Any) -> list[str]:
    """Commit two transactions and abort one between them. Return what counts."""
    client.admin.create_topic("invoices", partitions=1, config={"retention_ms": -1})
    with client.producer(transactional_id="billing") as producer:
        for value in ("first", "aborted", "last"):
            with producer.transaction() as transaction:
                producer.send("invoices", value.encode())
                if value == "aborted":
                    transaction.abort()
    return ["first", "last"]


def work(client: Any) -> list[str]:
    """Settle some jobs, and return them."""
    client.admin.create_topic("jobs", partitions=1, config={"retention_ms": -1})
    with client.producer() as producer:
        for number in range(10):
            producer.send("jobs", b"job %d" % number)
    done = []
    with client.worker("jobs", group="mailers") as worker:
        while len(done) < 4:
            for message in worker.poll(max_messages=1, timeout=5.0):
                message.ack().result()
                done.append(message.value.decode())
    return done


def queue(directory: Path) -> dict[str, Any]:
    from millpond import embedded  # noqa: PLC0415 - that of an earlier version

    with embedded.open(directory, partitions=2) as opened:
        pairs = [(b"key %d" % (number % 7), b"value %d" % number) for number in range(RECORDS)]
        places = opened.produce_many(pairs)
        found: dict[str, Any] = {
            "records": [
                [partition, offset, key.decode(), value.decode()]
                for (partition, offset), (key, value) in zip(places, pairs, strict=True)
            ]
        }
        positions = {}
        for record in opened.consume("billing", timeout=0):
            positions[str(record.partition)] = record.offset + 1
            opened.commit("billing", record)
            if sum(positions.values()) >= 20:
                break
        found["groups"] = {"billing": positions}
        if hasattr(opened, "worker"):
            done: list[str] = []
            with opened.worker("mailers") as worker:
                for message in worker:
                    message.ack()
                    done.append(message.value.decode())
                    if len(done) == 4:
                        break
            found["queues"] = {"mailers": done}
    return found


if __name__ == "__main__":
    made = {"broker": broker, "queue": queue, "up": up}[sys.argv[1]](Path(sys.argv[2]))
    print(json.dumps(made))
