"""Planted bugs: production code with one thing wrong, which the judge has to find by name.

Each comes with a scenario that makes it likely to show. That scenario is clean without it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import replace
from functools import partial
from math import inf
from typing import Any, Final
from unittest.mock import patch

import millpond.table
from millpond._api import table_reader
from millpond._api.table_conflicts import ConflictSearch
from millpond._core import queue_topics
from millpond._core.backup import chains
from millpond._core.consumer.assignment import Assignment
from millpond._core.consumer.whole import EndSearch
from millpond._core.scopes import Scope
from millpond._core.tables.held_batches import HeldBatches
from millpond._core.tables.table_values import TableValues
from millpond._core.worker.lease import Lease
from millpond._core.worker.tier import Stream
from millpond._transport.admin import topics as topic_calls
from millpond._transport.admin.offsets import list_offsets
from millpond._transport.backup import calls as backup_calls
from millpond._transport.backup.cut import Cut
from millpond._transport.consumer import whole_ends
from millpond._transport.consumer.beginnings import Beginnings
from millpond._transport.consumer.binding import Binding
from millpond._transport.consumer.group_end import GroupEnd
from millpond._transport.producer.pipeline import Pipeline
from millpond._transport.producer.transactional import Transactional
from millpond.table import Table
from millpond.transaction import Transaction
from millpond.wire.errors import InvalidRequest, ProducerFenced
from millpond.wire.keys import KeyOutcome, KeyResult
from millpond_broker.core.groups import rebalance
from millpond_broker.core.keys import index
from millpond_broker.core.keys.ages import Ages
from millpond_broker.core.keys.writes import Round
from millpond_broker.core.metadata import topics
from millpond_broker.core.queues import cancelling, filter_verdicts, progress
from millpond_broker.core.queues.available_records import AvailableRecords
from millpond_broker.core.queues.events import PageStored
from millpond_broker.core.queues.key_rates import KeyRates
from millpond_broker.core.queues.lease_table import LeaseTable
from millpond_broker.core.queues.machine import QueueMachine
from millpond_broker.core.queues.pending_changes import Step
from millpond_broker.core.queues.placement.by_key import ByKey
from millpond_broker.core.queues.placement.deferring import Deferring
from millpond_broker.core.queues.placement.in_order import InOrder
from millpond_broker.core.queues.placement.in_turns import InTurns
from millpond_broker.core.queues.placement.open_records import KeyPace
from millpond_broker.core.queues.slots import SlotWaitList
from millpond_broker.core.storage.compaction import Compaction
from millpond_broker.core.transactions import machine, state
from millpond_broker.core.transactions.log import LogTransactions
from millpond_broker.keys.leader import PartitionKeys
from millpond_broker.queues.dead_letters import DeadLetters
from millpond_broker.replication import deletion
from millpond_broker.replication.partition import Partition
from millpond_broker.schedules.coordinator import ScheduleCoordinator
from millpond_broker.schedules.target_writer import TargetWriter
from millpond_broker.serving import admin_topics, fetch
from millpond_broker.storage import cleaning_planner
from millpond_broker.transactions.commit_gate import CommitGate
from millpond_broker.transactions.coordinator import Transactions
from tests.sim.mixed.loss_mutants import LOSSES
from tests.sim.mixed.path_mutants import PATHS
from tests.sim.mixed.planting import Mutant, around
from tests.sim.mixed.reading_mutants import READING
from tests.sim.mixed.scenarios import (
    Scenario,
    a_disk_is_slow,
    a_week_passes,
    all_brokers_die,
    auditors_are_far_from_one_broker,
    connections_of_programs_break,
    coordinators_die_as_they_decide,
    leaders_change_between_clocks,
    members_come_and_go,
    scenario,
    the_backup_is_slow,
    the_leader_of_the_keys_is_cut_off,
    the_members_are_replaced,
)
from tests.sim.mixed.setting_mutants import SETTINGS
from tests.sim.mixed.standby_mutants import STANDBY
from tests.sim.mixed.storage_mutants import STORAGE


def _nothing(*_arguments: Any, **_options: Any) -> None:
    return


async def _nothing_awaited(*_arguments: Any, **_options: Any) -> dict[Any, Any]:
    return {}


# --- a transaction keeps all that was named in it -------------------------------------------------------


def _last_of_each(parts: Iterable[state.Part]) -> tuple[state.Part, ...]:
    return tuple({(part.topic_id, part.group): part for part in parts}.values())


async def _leaves_quietly(original: Any, self: Any, kind: Any, *rest: Any) -> None:
    if kind is not None or self._part.transactional.has_open(self._part._writes):
        await original(self, kind, *rest)
    self._part.draft.is_open = False


def _trims_what_is_open(original: Any, partition: Any, before_offset: int) -> Any:
    with patch.object(Partition, "stable_end", property(lambda each: each.high_watermark)):
        return original(partition, before_offset)


def _takes_from_anybody(original: Any, self: Any, *arguments: Any) -> Any:
    with patch.object(Scope, "has_caller", True):
        return original(self, *arguments)


def _fences_the_forgotten(original: Any, **facts: Any) -> Any:
    return (
        ProducerFenced(producer_id=0, epoch=0) if facts["reason"] == machine._FORGOTTEN else original(**facts)
    )


def _forgets_commits(original: Any, self: Any, transaction: Any, answer: Any, *, is_committed: bool) -> bool:
    return is_committed or original(self, transaction, answer, is_committed=False)


async def _under_a_new_name(original: Any, self: Any, batch: Any) -> Any:
    return await original(self, await self._reopen_with_new_producer_id(batch))


_ABORTS: Final = scenario("transactions", aborts=0.5, reporters=1, reporter_rests=0.3)

TRANSACTIONS: Final = (
    Mutant(
        "a transaction keeps one partition of each queue",
        ("job-twice",),
        ((state, "merge_parts", _last_of_each),),
        scenario("transactions", "queues", seconds=5, partitions=3, then=coordinators_die_as_they_decide),
    ),
    Mutant(
        "a block ends without an exception after its producer was closed",
        ("false-commit",),
        (around(Transaction, "__aexit__", _leaves_quietly),),
        scenario("transactions", closes=0.5),
    ),
    Mutant(
        "retention passes an open transaction",
        ("cut-transaction",),
        ((LogTransactions, "kept_from", lambda _self, high_watermark, _now_ms: high_watermark),),
        scenario("transactions", "retention", retains=0, lingers=1, lingers_for=2.0, writer_rests=0.1),
    ),
    Mutant(
        "a trim passes an open transaction",
        ("cut-transaction",),
        (around(deletion, "trim", _trims_what_is_open),),
        scenario("transactions", "trimming", trims_to="end", trimming_every=0.3, lingers=1, lingers_for=1.0),
    ),
    Mutant(
        "what another task sends joins the open transaction",
        ("lost-write",),
        (around(Pipeline, "check_writable", _takes_from_anybody),),
        scenario("transactions", has_company=1, aborts=0.7),
    ),
    Mutant(
        "a transaction schedules at once",
        ("schedule-undone",),
        ((Transactional, "staging", _nothing),),
        scenario("transactions", "schedules", schedulers=0, aborts=0.7),
    ),
    Mutant(
        "a transaction commits into a topic that was deleted",
        ("commit-into-nothing",),
        ((Transactions, "has_topics", lambda _self, _topic_ids: True),),
        scenario("transactions", "deletion", seconds=3, deletion_every=0.5, lingers=1, lingers_for=2.5),
    ),
    Mutant(
        "a producer whose id was forgotten is fenced",
        ("false-fence",),
        (around(machine, "TransactionAborted", _fences_the_forgotten),),
        scenario("transactions", seconds=7, writers=0, transactor_rests=4.0, then=a_week_passes),
    ),
    Mutant(
        "aborted records are read (rule 21)",
        ("aborted-read",),
        ((LogTransactions, "is_aborted", lambda _self, _header: False),),
        _ABORTS,
    ),
    Mutant(
        "readers do not wait for open transactions (rule 21)",
        ("aborted-read",),
        ((Partition, "stable_end", property(lambda self: self.high_watermark)),),
        scenario("transactions", "groups", alone_too=True, aborts=0.5),
    ),
    Mutant(
        "partitions are not told of a commit (rule 20)",
        ("false-commit", "lost-write", "torn-transaction"),
        (around(Partition, "mark", _forgets_commits),),
        scenario("transactions", seconds=1),
    ),
    Mutant(
        "scheduled messages are produced again under another producer id (rule S1)",
        ("schedule-repeated",),
        (around(TargetWriter, "_send", _under_a_new_name),),
        scenario("schedules", seconds=6, faults=("kill", "delay"), writers=0, scheduler_rests=0.03),
    ),
)

# --- nothing is committed that was not processed --------------------------------------------------------


def _goes_on_after_aborts(self: Any, _producer: Any, _writes: Any) -> None:
    self._staged_in, self._staged = None, {}


def _forgets_what_it_gave_up(original: Any, self: Any, *arguments: Any) -> None:
    original(self, *arguments)
    self.has_forfeited = False


def _commits_by_itself(original: Any, self: Any, *arguments: Any, **options: Any) -> None:
    original(self, *arguments, **options)
    self.is_auto = True


async def _stores_no_beginning(original: Any, self: Any, committed: Any) -> Any:
    found = await original(self, committed)
    return {each: begin._replace(is_known=not begin.is_floating) for each, begin in found.items()}


def _commits_by_name(original: Any, self: Any, record: Any) -> Any:
    for cursor in self.reading.values():
        cursor.times = None
    return original(self, record)


def _forgets_names(original: Any, name: str, group: Any, *rest: Any) -> Any:
    return original(name, replace(group, named={}, patterns={}), *rest)


GROUPS: Final = (
    Mutant(
        "a bound consumer does not go back at an abort",
        ("skipped",),
        ((Binding, "on_aborted", _goes_on_after_aborts),),
        scenario("transactions", "groups", aborts=0.5),
    ),
    Mutant(
        "an abort before commit_offsets is forgotten",
        ("skipped",),
        (around(Binding, "asked", lambda _original, self: self._aborted.clear()),),
        scenario("transactions", "groups", offsets="last", aborts=0.5),
    ),
    Mutant(
        "a partition moves in the middle of a transaction",
        ("processed-twice",),
        ((Binding, "holds", lambda *_: False), around(Assignment, "release", _forgets_what_it_gave_up)),
        scenario("transactions", "groups", seconds=3, polls=8, then=members_come_and_go),
    ),
    Mutant(
        "a bound consumer commits by itself",
        ("skipped", "processed-twice"),
        (around(Binding, "bind", _commits_by_itself),),
        scenario("transactions", "groups", seconds=3, polls=8, closes=0.7),
    ),
    Mutant(
        "what a cancelled task had in hand is committed",
        ("skipped",),
        ((Assignment, "put_back", lambda self, finished_to=None: self.finish_all()),),
        scenario("groups", stays=0.5, stays_away=0.1, works_for=0.1),
    ),
    Mutant(
        "a group that starts at the end skips the beginning of new partitions",
        ("skipped",),
        ((rebalance, "_start_new_partitions", lambda *_: ()),),
        scenario("groups", "growth", seconds=5, starts_at_the_end=True, members=1, stays=1.0, stays_away=2.5),
    ),
    Mutant(
        "a group that starts at the end skips the beginning of a topic that was made anew",
        ("skipped",),
        (around(rebalance, "_start_new_partitions", _forgets_names),),
        scenario("groups", "deletion", seconds=3, starts_at_the_end=True, members=1, deletion_every=1.5),
    ),
    Mutant(
        "a record of a deleted topic is committed in the next one of its name",
        ("skipped",),
        (
            around(Assignment, "offset_after", _commits_by_name),
            (Assignment, "offsets_past_known_end", lambda *_: {}),
        ),
        scenario(
            *("groups", "deletion"),
            seconds=4,
            members=1,
            partitions=1,
            commits_each=True,
            works_for=0.4,
            writer_rests=0.1,
            stays=3.0,
            stays_away=0.1,
            deletion_every=1.5,
            remakes_after=0.0,
        ),
        found_by=3,
    ),
    Mutant(
        "where a group began in a quiet partition is not stored",
        ("silent-gap",),
        (around(Beginnings, "_find", _stores_no_beginning),),
        scenario(
            *("groups", "trimming"),
            seconds=5,
            partitions=3,
            hears_of_gaps=True,
            members=1,
            stays=0.8,
            stays_away=9.0,
            writer_rests=1.0,
            trims_to="end",
            trimming_every=0.2,
        ),
    ),
)

# --- the end has one meaning ----------------------------------------------------------------------------


async def _only_by_offsets(self: Any, partitions: list[Any]) -> set[Any]:
    offsets = await self._progress._fetch_offsets(partitions)
    committed = {} if offsets is None else offsets.positions
    return {each for each, position in committed.items() if position.next_offset >= self.stops[each]}


ENDS: Final = (
    Mutant(
        "a reader stops at the first open transaction",
        ("short-read",),
        ((whole_ends, "find_ends", list_offsets),),
        scenario("transactions", lingers=1, lingers_for=1.0, reporters=1, reporter_rests=0.3),
        found_by=2,
    ),
    Mutant(
        "a backup does not read on when compaction has passed its end",
        ("backup-lacks",),
        ((Cut, "check", _nothing),),
        scenario(
            *("backup", "compaction"),
            seconds=4,
            partitions=1,
            writer_rests=0.05,
            compaction_every=0.1,
            backup_every=0.3,
            backup_stands_still=0.5,
        ),
    ),
    Mutant(
        "a backup follows a compacted log although a tombstone has expired unread",
        ("backup-revives",),
        ((chains, "may_lack_tombstone", _nothing), (chains, "is_spent", _nothing)),
        scenario(
            *("backup", "compaction"),
            seconds=4,
            partitions=1,
            writer_rests=0.02,
            compaction_every=0.1,
            keeps_deletions=0,
            backup_every=1.0,
            backup_stands_still=0.0,
        ),
    ),
    Mutant(
        "a backup leaves out partitions that were added while it began",
        ("torn-backup",),
        ((backup_calls, "read_grown", _nothing_awaited),),
        scenario(
            *("transactions", "backup", "growth"),
            partitions=1,
            polls=3,
            writers=0,
            transactor_rests=0.1,
            backup_every=0.05,
            backup_stands_still=0.0,
            growth_every=1.0,  # so that topics still grow when the slow process has connected
            seconds=4,
            then=the_backup_is_slow,
        ),
        found_by=33,
    ),
    Mutant(
        "a restore ends before followers know where an empty log begins",
        ("isr-reaches-hw", "leader-completeness"),
        ((Partition, "wait_until_isr_trimmed", _nothing_awaited),),
        scenario(
            *("restore", "trimming"),
            then=a_disk_is_slow,
            seconds=3,
            partitions=1,
            replicas=3,
            writer_rests=0.6,
            trims_to="end",
            trimming_every=0.1,
            backup_every=0.5,
            backup_stands_still=0.0,
            restores=1,
        ),
    ),
    Mutant(
        "markers count as records in a gap",
        ("false-gap",),
        ((fetch, "hidden_offset_counter", lambda _partition: lambda _start, _end: 0),),
        scenario(
            *("transactions", "groups", "trimming"),
            seconds=4,
            alone_too=True,
            hears_of_gaps=True,
            writers=0,
            aborts=0.7,
            stays=0.6,
            stays_away=0.8,
            trims_to="end",
            trimming_every=0.2,
        ),
    ),
    Mutant(
        "markers count as records in the lag",
        ("false-lag",),
        ((LogTransactions, "count_hidden", lambda _self, _start, _end: 0),),
        scenario("transactions", "groups", seconds=1, writers=0),
    ),
    Mutant(
        "members wait for each other to commit markers",
        ("no-end",),
        ((GroupEnd, "_fully_read_partitions", _only_by_offsets),),
        scenario("transactions", "groups", seconds=1, writers=0, reads_as_a_group=1),
    ),
)

# --- compaction has guards ------------------------------------------------------------------------------


def _removes_deletions_at_once(original: Any, self: Any, batch: Any) -> Any:
    with patch.object(self, "_rules", replace(self._rules, settled_below=1 << 62)):
        return original(self, batch)


COMPACTION: Final = (
    Mutant(
        "a topic with a work queue can be compacted",
        ("job-lost",),
        ((topics, "check_no_queue", _nothing), (admin_topics, "check_no_queue", _nothing)),
        scenario(
            "queues",
            "compaction",
            seconds=3,
            alters=1,
            compaction_every=0.3,
            writer_rests=0.05,
            works_for=1.5,
        ),
    ),
    Mutant(
        "a table takes the keys of a topic that has grown in any order",
        ("stale-table",),
        ((TableValues, "track_newest", lambda *_: True),),
        scenario(
            "compaction", "growth", seconds=3, compacted_at_once=False, growth_every=1.0, writer_rests=0.1
        ),
    ),
    Mutant(
        "only leaders are compacted by command",
        ("not-erased",),
        ((topic_calls, "_compact_followers", _nothing_awaited),),
        scenario("compaction", seconds=1, writer_rests=0.1, compaction_every=9.0),
    ),
    Mutant(
        "nothing bounds how long an old value stays",
        ("not-erased",),
        ((cleaning_planner, "is_full_compaction_due", lambda *_: False),),
        scenario("compaction", seconds=1, writer_rests=0.1, compaction_every=9.0, erases_within=2000),
    ),
    Mutant(
        "deletions go before every replica has them (rule 43)",
        ("compacted-returned",),
        (around(Compaction, "_remainder_of", _removes_deletions_at_once),),
        scenario(
            "compaction",
            seconds=6,
            faults=("kill",),
            partitions=1,
            replicas=3,
            keeps_deletions=0,
            writer_rests=0.1,
            compaction_every=0.1,
        ),
    ),
)

# --- the right program is the short one -----------------------------------------------------------------


async def _one_at_a_time(original: Any, self: Any, *arguments: Any) -> Any:
    if self.is_open:
        raise InvalidRequest(reason="a producer has one transaction at a time")
    return await original(self, *arguments)


PROGRAMS: Final = (
    Mutant(
        "a table lacks what its own program has committed",
        ("stale-table",),
        ((Table, "_take_own", _nothing),),
        scenario("transactions", "tables", tablers=0),
        found_by=2,
    ),
    Mutant(
        "a table catches up only to the first open transaction",
        ("stale-table",),
        ((millpond.table, "find_ends", list_offsets),),
        scenario(
            "transactions",
            "tables",
            seconds=3,
            polls=3,
            transactors=2,
            opens_the_table_again=0,
            tabler_sets=0,
            lingers=1,
            lingers_for=1.0,
            writer_rests=0.1,
        ),
    ),
    Mutant(
        "the transaction of a second task is refused",
        ("refused",),
        (around(Transactional, "begin", _one_at_a_time),),
        scenario("transactions", style="tasks"),
    ),
)

# --- each key is a register -----------------------------------------------------------------------------


def _nothing_was_written(_round: Any, _producers: Any, first_id: int, count: int) -> list[KeyResult]:
    return [KeyResult(first_id, KeyOutcome.AGAIN, more=count - 1)]


_BUSY_KEYS: Final = scenario(
    "keys", seconds=1, keyholders=2, keyholder_rests=0.02, keys_live=0.1, keys_are="read written", writers=0
)
LOCKS_BETWEEN_CLOCKS: Final = scenario(
    "keys",
    seconds=4,
    keyholders=2,
    keys_live=3.0,
    deletes=0,
    writers=0,
    replicas=3,
    then=leaders_change_between_clocks,
)
_LOCKED_KEYS: Final = scenario(
    "transactions",
    "keys",
    keyholders=2,
    keyholder_rests=0.05,
    keys_are="read written",
    writers=0,
    transactors=2,
    transactor_rests=0.02,
    aborts=0.5,
)

KEYS: Final = (
    Mutant(
        "a new leader ends a time to live by its own time of day (rule K5)",
        ("early-expiry",),
        ((Ages, "is_in_doubt", lambda *_: False),),
        LOCKS_BETWEEN_CLOCKS,
    ),
    Mutant(
        "a leader answers reads without a leadership confirmation (rule K2)",
        ("stale-key",),
        ((Partition, "confirm", lambda _self, answer: answer.settle(None)),),
        scenario(
            "keys",
            seconds=3,
            partitions=1,
            replicas=3,
            keyholders=5,
            keys_are="read",
            reads_within=0.1,
            keyholder_rests=0.05,
            writers=2,
            writer_rests=0.1,
            then=the_leader_of_the_keys_is_cut_off,
        ),
    ),
    Mutant(
        "a read does not wait until its record is committed (rule K2)",
        ("uncommitted-key", "stale-key"),
        ((PartitionKeys, "_end_of", lambda _self, _results: 0),),
        _BUSY_KEYS,
    ),
    Mutant(
        "a key in an open transaction is not locked (rule K3)",
        ("lost-update", "stale-key"),
        ((index.KeyIndex, "is_locked", lambda _self, _digest: False),),
        _LOCKED_KEYS,
    ),
    Mutant(
        "the index takes the records of an aborted transaction (rule K1)",
        ("aborted-read", "lost-update"),
        ((index, "is_commit_marker", lambda _header: True),),
        _LOCKED_KEYS,
    ),
    Mutant(
        "writes whose results were lost are sent again (rule K4)",
        ("refused-write", "duplicate"),
        ((Round, "results", _nothing_was_written),),
        scenario(
            "keys",
            seconds=1,
            keyholders=2,
            keyholder_rests=0.02,
            keys_are="written",
            writers=0,
            then=connections_of_programs_break,
        ),
    ),
    Mutant(
        "only the background task deletes expired keys (rule K5)",
        ("expired-key",),
        (
            around(
                PartitionKeys,
                "_delete_expired",
                lambda original, self, keys, now_ms: isinstance(keys, list) and original(self, keys, now_ms),
            ),
        ),
        _BUSY_KEYS,
    ),
    Mutant(
        "a waiting read is not woken by a producer's record",
        ("missed-change",),
        ((PartitionKeys, "wake", _nothing),),
        scenario("keys", seconds=3, keyholders=4, keys_are="awaited", writer_rests=0.2),
    ),
)

_BUSY_SLOTS: Final = scenario(
    "slots", seconds=2, writer_rests=0.1, works_for=0.1, canceller_rests=0.05, gives_back=0.4
)

SLOTS: Final = (
    Mutant(
        "the coordinator counts only the slots of the partition that asks (rule Q16)",
        ("over-limit",),
        (
            around(
                SlotWaitList,
                "grant",
                lambda original, self, at, claims, _taken, **more: original(
                    self, at, claims, Counter(), **more
                ),
            ),
        ),
        _BUSY_SLOTS,
    ),
    Mutant(
        "a message stays fresh whoever gives it back (rule Q15)",
        ("fresh-again", "cancelled-ran"),
        (
            around(
                LeaseTable,
                "settle",
                lambda original, self, who, what, now_ms: original(
                    self, who, what._replace(is_unstarted=True), now_ms
                ),
            ),
        ),
        _BUSY_SLOTS,
    ),
    Mutant(
        "a leased message is cancelled without its holder's word (rule Q15)",
        ("cancelled-ran",),
        ((cancelling, "is_held", lambda *_: False),),
        _BUSY_SLOTS,
    ),
)

# --- dead letters, pauses, priorities and cron ----------------------------------------------------------


async def _produces_twice(original: Any, self: DeadLetters, *arguments: Any) -> None:
    *others, producer = arguments
    await original(self, *arguments)
    await original(self, *others, producer._replace(producer_id=await self.new_producer_id(), sequence=0))


def _never_paused(original: Any, self: LeaseTable, settings: Any) -> None:
    original(self, replace(settings, is_paused=False))


def _declared_from_now(original: Any, self: Any, message: Any, now_ms: int) -> Any:
    return original(self, message, now_ms)._replace(due_ms=message.due_ms)


TICKS_BETWEEN_CLOCKS: Final = scenario(
    "cron", seconds=6, writers=0, replicas=3, ticker_rests=0.3, then=leaders_change_between_clocks
)

QUEUES: Final = (
    Mutant(
        "a dead message is settled without its letter (rule Q9)",
        ("job-lost",),
        ((DeadLetters, "produce", _nothing_awaited),),
        scenario("letters"),
    ),
    Mutant(
        "a letter is produced again under another producer id (rule Q9)",
        ("letter-twice",),
        (around(DeadLetters, "produce", _produces_twice),),
        scenario("letters"),
    ),
    Mutant(
        "a leader does not heed a pause",
        ("paused-lease",),
        (around(LeaseTable, "follow", _never_paused),),
        scenario("pause", pauses=1, writer_rests=0.1),
    ),
    Mutant(
        "workers do not find the topic of a priority (rule Q8)",
        ("job-lost",),
        ((queue_topics, "companion", lambda topic, _priority: topic),),
        scenario("queues", "priorities"),
    ),
    Mutant(
        "a run is produced without the next one (rule S3)",
        ("cron-ended",),
        ((TargetWriter, "_next_runs", lambda *_: []),),
        scenario("cron", writers=0),
    ),
    Mutant(
        "a schedule that is declared again goes back with the coordinator's clock (rule S3)",
        ("run-repeated",),
        (around(ScheduleCoordinator, "_merge_declaration", _declared_from_now),),
        TICKS_BETWEEN_CLOCKS,
    ),
)


def _only_note_starts(self: TableValues, log_starts: Any) -> list[Any]:
    self.log_starts = log_starts
    return []


_bank = partial(
    scenario,
    "ledger",
    writers=0,
    ushers=0,
    tellers=2,
    teller_rests=0.0,
    teller_hesitates=0.0,
    opens_the_table_again=0,
)
WHOLENESS: Final = (
    Mutant(
        "commits go on while a backup reads positions (rule 60)",
        ("restored-twice",),
        ((CommitGate, "enter", _nothing_awaited),),
        _bank(seconds=1, auditors=0, registrar_rests=0.3),
        found_by=15,
    ),
    Mutant(
        "an end stays within a transaction (rule 61)",
        ("wrong-sum",),
        ((EndSearch, "extend", _nothing),),
        _bank(
            seconds=8,
            falls_behind=0,
            auditor_rests=0.02,
            teller_hesitates=0,
            teller_rests=0.3,
            then=auditors_are_far_from_one_broker,
        ),
    ),
    Mutant(
        "a commit ignores records that its table does not show yet (rule 64)",
        ("lost-update",),
        ((ConflictSearch, "find", _nothing),),
        _bank(seconds=3, tellers=0, auditors=0, ushers=3),
    ),
    Mutant(
        "a table shows each partition as it comes (rule 62)",
        ("wrong-sum",),
        ((HeldBatches, "hold", _nothing),),
        _bank(seconds=1, falls_behind=0),
    ),
    Mutant(
        "a table reads on where a deletion has expired (rule 63)",
        ("wrong-sum",),
        ((table_reader, "lacks_records", _nothing),),
        _bank(seconds=3, falls_behind=1, compactions=2, teller_rests=0.1),
    ),
    Mutant(
        "a table keeps what was trimmed (rule 63)",
        ("table-keeps",),
        ((TableValues, "drop_before", _only_note_starts),),
        scenario("tables", "trimming", seconds=3, trimming_every=0.3, tabler_sets=0, opens_the_table_again=0),
    ),
)

# --- backlogs -------------------------------------------------------------------------------------------


def _wakes_at_once(original: Any, self: Deferring, rows: Any) -> None:
    original(self, rows)
    self.place(sorted(self._waking), 0.0, 1 << 60)


def _without_pages(original: Any, self: QueueMachine) -> Any:
    return (each for each in original(self) if not isinstance(each, PageStored))


def _with_one_key(original: Any, self: InTurns, records: Any, _key: int, *rest: Any) -> Any:
    return original(self, records, 2, *rest)


def backlog_of(kind: str, **more: Any) -> Scenario:
    """A scenario with nothing but a backlog of this kind."""
    return scenario("backlogs", backlog=kind, writers=0, sick_for=1.0, undisturbed=not more, **more)


RESTARTED_BACKLOG: Final = backlog_of("outage", then=all_brokers_die)
BACKLOGS: Final = (
    Mutant(
        "retries stay open (rule Q17)",
        ("held-up",),
        ((Deferring, "_is_surplus", _nothing),),
        backlog_of("outage"),
    ),
    Mutant(
        "nothing is woken (rule Q17)",
        ("job-lost",),
        ((Deferring, "_wake", _nothing),),
        backlog_of("slots"),
    ),
    Mutant(
        "a woken message is leased before the move is stored (rule Q17)",
        ("unstored-wake",),
        (around(Deferring, "_wake", _wakes_at_once),),
        backlog_of("outage"),
    ),
    Mutant(
        "moves are not stored (rule Q17)",
        ("states-differ",),
        (around(Step, "change", lambda original, self: original(self)._replace(moves=())),),
        backlog_of("outage"),
    ),
    Mutant(
        "a snapshot has no pages (rule Q17)",
        ("job-lost",),
        (around(QueueMachine, "snapshot", _without_pages),),
        RESTARTED_BACKLOG,
        found_by=1,
    ),
    Mutant(
        "a deferred message forgets its failures (rule Q17)",
        ("attempt-lost",),
        (around(progress, "redelivery_of", lambda original, *row: original(*row)._replace(failures=0)),),
        backlog_of("outage"),
    ),
    Mutant(
        "a new message passes the deferred ones of its key (rule Q18)",
        ("out-of-order",),
        ((InOrder, "_has_deferred", _nothing),),
        backlog_of("order", cancels_a_waiting_job=0, then=the_members_are_replaced),
    ),
    Mutant(
        "any worker gets a successor, even of a slow key (rule Q7)",
        ("out-of-order",),
        ((ByKey, "_may_follow", lambda *_: True), (KeyPace, "leased_max", lambda *_: 2)),
        backlog_of("order", patients=2, cancels_a_waiting_job=0),
    ),
    Mutant(
        "a worker that wakes up begins what it has prefetched (rule Q2)",
        ("ended-lease",),
        ((Lease, "held_until", lambda _lease: inf), (Stream, "is_unconfirmed", lambda *_: False)),
        backlog_of("order", seconds=20.0, patients=2, freezes=1, freezes_now=1, frozen_for=16.0),
    ),
    Mutant(
        "all keys share one turn (rule Q19)",
        ("unfair",),
        (around(InTurns, "place_new", _with_one_key),),
        backlog_of("turns"),
    ),
    Mutant(
        "a filter frees records without settling those that it rejects (rule Q21)",
        ("filtered-out",),
        ((AvailableRecords, "_pass_over", _nothing),),
        backlog_of("outage", filter=True),
    ),
    Mutant(
        "a count that is called final includes what the filter rejects (rule Q21)",
        ("miscounted",),
        (
            (filter_verdicts, "RANGES_MAX", 2),
            (LeaseTable, "hidden_counter", lambda _, count_hidden: count_hidden),
        ),
        backlog_of("outage", filter=True),
    ),
    Mutant(
        "a grant takes no token (rule Q20)",
        ("over-rate",),
        ((KeyRates, "take", _nothing),),
        backlog_of("rate"),
    ),
)

MUTANTS: Final = (
    *BACKLOGS,
    *LOSSES,
    *STORAGE,
    *WHOLENESS,
    *TRANSACTIONS,
    *GROUPS,
    *ENDS,
    *COMPACTION,
    *PROGRAMS,
    *KEYS,
    *SLOTS,
    *QUEUES,
    *SETTINGS,
    *PATHS,
    *READING,
    *STANDBY,
)
