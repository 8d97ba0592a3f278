"""Whether the model fits together. Each anomaly has a name.

Writes and transactions:

    lost-write          what was acknowledged is in its log, and counts
    refused-write       what was refused does not count
    duplicate           nothing counts twice
    false-commit        a transaction whose block ended without an exception is committed
    false-abort         one that was said to be aborted is not
    torn-transaction    all of a transaction's records have the same fate
    hanging-transaction in the end none is open
    cut-transaction     no log begins inside an open one (`watch`)
    commit-into-nothing one that has written to a topic which is long gone is not committed
    schedule-lost, schedule-repeated, schedule-undone
                        a scheduled message comes once, unless it is cancelled or its transaction aborted

Groups and queues:

    skipped, job-lost   each record is done, whatever its priority, unless it was removed
    processed-twice, job-twice
                        and by one committed transaction at most
    silent-gap          a group that wants to hear of removed records does
    false-gap           and only of records that it could have read

Readers, tables, backups and replicas:

    aborted-read        nobody is given what is not committed
    phantom-read, phantom-write, restore-differs
                        nor what was not written there (`model`, `watch`)
    short-read, backup-lacks, stale-table
                        who begins after an acknowledgement gets that record, or a later one of its key
    table-keeps         a table that has caught up has no value from before the start of its log
    torn-backup         a snapshot has all of a transaction, or nothing
    backup-revives      and no value of a compacted topic without its tombstone
    compacted-lost, compacted-returned
                        each replica has the latest value of each key, and none of a deleted one
    not-erased          and no other, after `topic compact` or `compaction_lag_ms_max`

Single keys are linearizable registers: see `registers`. Slots and cancellations are judged in `jobs`,
dead letters, priorities and pauses in `queues`, and schedules that recur in `cron`. Sums of
balances, and restores to a new cluster, are in `ledger`; order, turns, rates and long waits in `backlogs`.

What a run that loses committed records has to keep is in `losses`, and what a promoted standby has in
`promoted`.

Programs name what they see themselves: see `transactors`, `readers`, `gaps`, `time_ranges` and
`inspection`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from math import inf
from typing import Final

from tests.sim.cluster.world import Anomaly
from tests.sim.mixed.model import Act, Backup, Entry, Log, Model, Subscription, Told, Topic, Write, name_of

HEARD_SECONDS: Final = 1.5
"""Within which everybody has heard of a deletion, where there are no faults."""
TIMESTAMP_SECONDS: Final = 0.002
"""Records that are closer in time may have the same timestamp."""


def outstanding(model: Model) -> Iterator[Anomaly]:
    """What has still to happen, each by the name that it has if it never does."""
    for topic in model.living():
        for log in topic.logs:
            for part in log.open.values():
                name = (
                    "lost-write" if log.entries[part.first_offset].write.act.counts else "hanging-transaction"
                )
                yield Anomaly(name, f"{log.entries[part.first_offset]} has no marker")
    for write in model.writes.values():
        if write.act.told_at == inf:
            yield Anomaly("stuck", f"{write.act} does not end")
        if write.is_scheduled and not (write.entries or write.is_lost) and _is_due(model, write):
            yield Anomaly("schedule-lost", f"{write}")
    for subscription in model.subscriptions:
        yield from _undone(model, subscription)


def wrong(model: Model, *, is_calm: bool) -> Iterator[Anomaly]:
    """What no waiting cures."""
    for act in model.acts:
        yield from _wrong_with_act(model, act, is_calm=is_calm)
    for entry, who in model.given.items():
        if entry.part is not None and entry.part.is_committed is False and not entry.write.act.is_torn:
            yield Anomaly("aborted-read", f"{who} was given {entry}")
    for subscription in model.subscriptions:
        if subscription.is_transactional:
            yield from _done_twice(subscription)


# --- writes ---------------------------------------------------------------------------------------------


def _wrong_with_act(model: Model, act: Act, *, is_calm: bool) -> Iterator[Anomaly]:
    if act.is_torn:
        return
    marks = act.marks if act.is_transaction else set()
    if len(marks) > 1:
        yield Anomaly("torn-transaction", f"{[write.entries for write in act.writes]}")
    if act.told is Told.DONE and False in marks:
        yield Anomaly("false-commit", f"{act} is aborted")
    if act.told is Told.NOT_DONE and True in marks:
        yield Anomaly("false-abort", f"{act} is committed")
    last_changes = {write.table_key: write for write in act.writes}
    for write in act.writes:
        if write.table_key is not None and last_changes[write.table_key] is not write and not write.entries:
            continue
        if write.is_scheduled:
            yield from () if write.recurs_until else _wrong_with_scheduled(write)
            continue
        visible = [entry for entry in write.entries if entry.is_visible]
        is_open = any(entry.part is not None and entry.part.is_committed is None for entry in write.entries)
        if len({entry.log.topic for entry in visible}) < len(visible):
            yield Anomaly("duplicate", f"{visible}")
        if visible and act.told is Told.NOT_DONE:
            yield Anomaly("refused-write", f"{visible}")
        is_promised = act.told is Told.DONE or True in marks
        if is_promised and not (visible or is_open or write.is_lost or _was_deleted(model, write)):
            yield Anomaly("false-commit" if act.is_transaction else "lost-write", f"{write} does not count")
        for entry in write.entries if is_calm and act.is_transaction and act.told is Told.DONE else ():
            if entry.log.topic.deleted_at + HEARD_SECONDS < act.ending_at:
                yield Anomaly("commit-into-nothing", f"{entry}")


def _was_deleted(model: Model, write: Write) -> bool:
    """Whether it may have gone to a topic that went before the model saw it there."""
    return not write.entries and any(
        topic.name == write.topic and write.at <= topic.deleted_at and topic.is_deleted
        for topic in model.topics.values()
    )


def _wrong_with_scheduled(write: Write) -> Iterator[Anomaly]:
    """A restore brings back what waited at the backup, and that may have been produced or cancelled, too."""
    visible = [entry for entry in write.entries if entry.is_visible]
    if visible and write.act.counts is False:
        yield Anomaly("schedule-undone", f"{visible}")
    first = [entry for entry in visible if entry.log.topic.restored_from is None]
    first += [entry for entry in visible if entry not in first and entry.log.topic.made_at < write.at]
    if len({entry.log.topic for entry in first}) < len(first):
        yield Anomaly("schedule-repeated", f"{first}")
    if first and write.cancelled is Told.DONE:
        yield Anomaly("schedule-undone", f"{first} was cancelled")


def _is_due(model: Model, write: Write) -> bool:
    if not write.act.counts or write.cancelled is not Told.NOT_DONE:
        return False
    for topic in model.living(write.topic):
        while topic.restored_from is not None and write.act.told_at < topic.restored_from.began_at:
            topic = topic.restored_from.topic  # noqa: PLW2901 - back to the one that it was scheduled for
        return write.topic_id == topic.id
    return False


# --- groups and queues ----------------------------------------------------------------------------------


def _undone(model: Model, subscription: Subscription) -> Iterator[Anomaly]:
    for topic in model.living():
        named = topic.main
        if named.name not in subscription.topics or named.is_deleted:
            continue
        if subscription.is_queue and named.is_compacted and subscription.name not in named.image.queues:
            continue  # it was compacted first, and the queue is refused
        for log in topic.logs:
            for entry in log.entries.values():
                if (
                    entry.is_visible
                    and not _is_done(model, subscription, entry)
                    and (name := _missed(model, subscription, entry))
                ):
                    yield Anomaly(
                        name, f"{subscription.name} has not done {entry}: {subscription.done.get(entry, [])}"
                    )


def _is_done(model: Model, subscription: Subscription, entry: Entry) -> bool:
    """Or may be, by a transaction that has ended without a trace."""
    return any(
        act.counts or (act.counts is None and act.told_at < inf and _leaves_no_trace(model, act))
        for each in entry.lineage()
        for act in subscription.done.get(each, ())
    )


def _leaves_no_trace(model: Model, act: Act) -> bool:
    return all(
        write.is_scheduled
        or act.is_torn
        or _was_deleted(model, write)
        or any(each.log.topic.is_deleted for each in write.entries)
        for write in act.writes
    )


def _missed(model: Model, subscription: Subscription, entry: Entry) -> str | None:
    """What it is called if this record is never done. None: it need not be."""
    log = entry.log
    if entry.at > model.owed_until or (subscription.starts_at_end and entry.at <= subscription.began_at):
        return None
    if any(each.has_returned for each in entry.lineage()):
        return None
    if entry in subscription.refused and entry.at < model.letters_lost_at:
        return None
    if subscription.rejected_key is not None and entry.key == subscription.rejected_key:
        return None
    if log.topic.is_compacted and not subscription.is_queue and (entry.value is None or _is_replaced(entry)):
        return None
    if any(
        gone is each.log and each.offset in gap for gone, gap in subscription.gaps for each in entry.lineage()
    ):
        return None
    if entry.offset >= log.start:
        return "job-lost" if subscription.is_queue else "skipped"
    if subscription.passes_trims and entry.offset < log.asked_trim:
        return None
    is_owed = (
        subscription.hears_of_gaps and entry.at > subscription.began_at and log.topic.restored_from is None
    )
    return "silent-gap" if is_owed else None


def _is_replaced(entry: Entry) -> bool:
    """Whether compaction may have removed a record."""
    return bool(entry.log.after(entry) or entry.log.lost_after(entry))


def _done_twice(subscription: Subscription) -> Iterator[Anomaly]:
    for entry, acts in subscription.done.items():
        counted = [act for act in acts if act.counts]
        backup = entry.log.topic.restored_from
        if entry.origin is not None and backup is not None:
            before = subscription.done.get(entry.origin, ())
            counted += [act for act in before if act.told is Told.DONE and act.told_at < backup.began_at]
        if len(counted) > 1:
            yield Anomaly(
                "job-twice" if subscription.is_queue else "processed-twice", f"{entry} by {counted}"
            )


def judge_gap(subscription: Subscription, log: Log, gap: range) -> None:
    """A group is told that it has missed these offsets. Raises Anomaly."""
    subscription.gaps.append((log, gap))
    entries = [log.entries[offset] for offset in gap if offset in log.entries]
    if log.topic.restored_from is None and all(
        each.part and each.part.is_committed is False for each in entries
    ):
        raise Anomaly(
            "false-gap", f"{subscription.name} is told of {gap} in {log}, which has no record for it"
        )


# --- readers --------------------------------------------------------------------------------------------


def acknowledged(topic: Topic, before: float) -> list[Entry]:
    """What a reader has to get that begins at this time."""
    return [
        entry
        for log in topic.logs
        for entry in log.entries.values()
        if entry.write.act.told is Told.DONE
        and entry.write.act.told_at < before
        and not entry.write.is_scheduled
    ]


def judge_read(name: str, who: str, promised: Iterable[Entry], got: Collection[Entry]) -> None:
    """A reader has reached the end. Raises Anomaly with that name."""
    for entry in promised:
        log = entry.log
        if entry in got or entry.offset < log.start or entry.is_lost or entry.write.act.is_torn:
            continue
        if log.topic.is_compacted:
            later = log.after(entry) + log.lost_after(entry)
            is_gone = log.topic.forgets_deletions and any(each.value is None for each in (entry, *later))
            if is_gone or any(each in got or each.offset < log.start for each in later):
                continue
        raise Anomaly(name, f"{who} lacks {entry}")


def judge_deleted(who: str, promised: Iterable[Entry], got: Collection[Entry]) -> None:
    """A snapshot that has a value of a compacted topic also has its tombstone, or a later record of that key.
    Raises Anomaly.
    """
    for entry in promised:
        log = entry.log
        is_tombstone = log.topic.is_compacted and entry.value is None
        if not is_tombstone or entry.is_lost or entry.write.act.is_torn or entry.offset < log.start:
            continue
        kept = [each for each in log.by_key.get(entry.key, ()) if each in got and not each.is_lost]
        last = max(kept, key=lambda each: each.offset, default=entry)
        is_replaced = any(each in got for each in log.lost_after(entry))
        if log.start <= last.offset < entry.offset and last.value is not None and not is_replaced:
            raise Anomaly("backup-revives", f"{who} has {last}, but not {entry}")


def judge_whole(who: str, backups: Mapping[Topic, Backup]) -> None:
    """A snapshot has no transaction in part. Raises Anomaly."""
    got = {entry: None for backup in backups.values() for entry in backup.entries.values()}
    for act in {entry.write.act: None for entry in got if entry.part is not None}:
        entries = [entry for write in act.writes if not write.is_scheduled for entry in write.entries]
        kept = [each for each in entries if each.log.topic in backups and not each.log.topic.is_deleted]
        judge_read("torn-backup", who, kept, got)


def judge_table(who: str, topic: Topic, promised: Iterable[Entry], table: Mapping[bytes, bytes]) -> None:
    """A table has these records, or later ones. Raises Anomaly."""
    for entry in promised:
        if entry.is_lost or entry.write.act.is_torn:
            continue
        allowed = [entry, *entry.log.after(entry), *entry.log.lost_after(entry)]
        # Between partitions the later timestamp counts, and a broker's clock stamps what was scheduled.
        by_brokers = [each.timestamp for each in allowed if each.write.is_scheduled]
        allowed += [
            other
            for log in topic.logs
            if log is not entry.log  # the topic has grown
            for other in log.by_key.get(entry.key, ())
            if other.write.is_scheduled
            or other.write.act.told_at + TIMESTAMP_SECONDS > entry.write.at
            or any(timestamp <= other.timestamp for timestamp in by_brokers)
        ]
        if any(each.offset < each.log.start for each in allowed):
            continue
        if name_of(entry.key, table.get(entry.key)) not in {each.write.name for each in allowed}:
            raise Anomaly("stale-table", f"{who} has {table.get(entry.key)!r:.30} after {entry}")


def judge_trimmed(who: str, topic: Topic, starts: Mapping[int, int], table: Mapping[bytes, bytes]) -> None:
    """A table has caught up since the logs began at these offsets. Raises Anomaly."""
    for key, value in table.items():
        sources = [entry for log in topic.logs for entry in log.by_key.get(key, ()) if entry.value == value]
        if sources and all(entry.offset < starts.get(entry.log.number, 0) for entry in sources):
            raise Anomaly("table-keeps", f"{who} has {sources[-1]}, and the logs begin at {starts}")


def judge_replica(who: str, log: Log, stored: Collection[Entry], *, is_erased: bool) -> None:
    """What a replica of a compacted log has once all is over. Raises Anomaly."""
    for entries in log.by_key.values():
        visible = [entry for entry in entries if entry.is_visible]
        kept = [entry for entry in visible if entry in stored]
        if not visible or visible[-1].offset < log.start:
            continue
        last = visible[-1]
        if kept[-1:] != [last] and (kept or last.value is not None):
            name = "compacted-returned" if last.value is None else "compacted-lost"
            raise Anomaly(name, f"{who} has {kept[-1:]} in place of {last}")
        if is_erased and (old := [entry for entry in kept[:-1] if entry.value is not None]):
            raise Anomaly("not-erased", f"{who} has {old[0]}, though {last} follows")
