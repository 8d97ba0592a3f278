"""Copy a topic into a Delta Lake table, exactly once: python sink.py TOPIC TABLE [--follow]."""

import argparse
import time

from arro3.core import RecordBatch, Table  # installed with deltalake
from deltalake import CommitProperties, DeltaTable, Transaction, write_deltalake
from deltalake.exceptions import CommitFailedError

import millpond.sync
from millpond import TopicPartition
from millpond.errors import OffsetOutOfRange

COMMIT_BYTES = 64 << 20  # a commit ends with the batch that reaches this size, which limits memory


def check_offsets_apply(table: DeltaTable, loaded_version: int | None) -> None:
    """Exit if the table's offsets may not match its rows. The last run had loaded `loaded_version`."""
    if "delta.setTransactionRetentionDuration" in table.metadata().configuration:
        raise SystemExit("delta.setTransactionRetentionDuration expires the table's offsets; use a new table")
    commits = [] if loaded_version is None else table.history(table.version() - loaded_version)
    if any(commit.get("operation") == "RESTORE" for commit in commits):
        raise SystemExit("the table was restored, which does not rewind its offsets; use a new table")


def copy(
    client: millpond.sync.Client, topic: str, table: DeltaTable, ends: dict[TopicPartition, int]
) -> bool:
    """Append the next records before `ends` in one commit. Return False if there are none."""
    loaded = Transaction(f"millpond/{topic}/version", table.version())
    check_offsets_apply(table, table.transaction_version(loaded.app_id))
    topic_id = client.admin.describe_topic(topic).id
    identity = Transaction(f"millpond/{topic}/id", topic_id.int % 2**63)
    stored_id = table.transaction_version(identity.app_id)
    if stored_id is None:
        start = client.admin.list_offsets(topic, at="beginning")
    elif stored_id == identity.version:
        start = {key: table.transaction_version(f"millpond/{key.topic}/{key.partition}") or 0 for key in ends}
    else:
        raise SystemExit(f"topic {topic} was recreated, so the table's offsets do not apply; use a new table")

    with client.consumer(topic, start=start, stop=ends, on_gap="raise") as consumer:
        batches, size = [], 0
        for batch in consumer.batches():
            batches.append(RecordBatch.from_arrow(batch))
            size += batches[-1].nbytes
            if size >= COMMIT_BYTES:
                break
        records = Table.from_batches(batches) if batches else consumer.read_all()  # no rows, but a schema
        reached = {key: consumer.position(*key) for key in start}
    if client.admin.describe_topic(topic).id != topic_id:
        raise SystemExit(f"topic {topic} was recreated while it was read; use a new table")
    if reached == start:
        return False

    # The commit fails if another run has changed these offsets since `table` was loaded.
    offsets = [
        Transaction(f"millpond/{key.topic}/{key.partition}", offset) for key, offset in reached.items()
    ]
    commit = CommitProperties(app_transactions=[identity, loaded, *offsets])
    write_deltalake(table, records, mode="append", commit_properties=commit)
    print(f"committed {len(records)} rows", flush=True)
    return True


def main() -> None:
    """Copy the records that exist now, or with `--follow` all that arrive."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("topic")
    parser.add_argument("table")
    parser.add_argument("--follow", action="store_true", help="keep running, and copy new records")
    parser.add_argument("--interval", type=float, default=10, help="seconds between commits with --follow")
    options = parser.parse_args()
    with millpond.sync.connect() as client:
        with client.consumer(options.topic, stop={}) as nothing:  # an empty result has the table's schema
            write_deltalake(options.table, nothing.read_all(), mode="ignore")
        while True:
            ends = client.admin.list_offsets(options.topic, at="end")
            table = DeltaTable(options.table)
            version = table.version()
            try:
                while copy(client, options.topic, table, ends):
                    table = DeltaTable(options.table)
                    version = table.version()
            except CommitFailedError as error:
                if DeltaTable(options.table).version() == version:
                    raise SystemExit(f"cannot write to the table: {error}") from None
                continue  # another run was faster, so resume from its offsets
            except OffsetOutOfRange as error:
                raise SystemExit(f"the topic has a gap after the table's last rows: {error}") from None
            if not options.follow:
                return
            time.sleep(options.interval)


if __name__ == "__main__":
    main()
