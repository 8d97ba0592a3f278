"""Finds the jobs to erase, and the keys of the records that hold their data (rule J29).

A `Search` is shown every record of the app, in passes. It keeps only what belongs to the wanted jobs, so a
record may be recognized only in the pass after the one that found its job. `erasing` runs the passes.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from msgspec import json

from millpond._core.admin.matching import has_exact_field
from millpond._jobs.call import TaskCall, decode_call
from millpond._jobs.history import Entry, decode_chunk, digest_of, run_of
from millpond._jobs.ids import id_of_named_batch
from millpond._jobs.output.stored import decode_output
from millpond._jobs.owner.commands import Copies, Rewrite
from millpond._jobs.owner.effects import decode_edit
from millpond._jobs.owner.erasing import ids_in
from millpond._jobs.owner.output import DIGEST_DIGITS
from millpond._jobs.owner.records import HEAD, owned_of
from millpond._jobs.owner.steps import CHUNK_PREFIX, decode_head
from millpond._jobs.status import Status, decode_status
from millpond.tasks._rules.leftovers import REJECTED_JOB, UNREAD_MESSAGE
from millpond.tasks._rules.schedules import decode_schedule
from millpond.wire.errors import InvalidConfig
from millpond.wire.jobs import FIFO, NO_MESSAGE

_PARTS: Final = ("steps", "slot", "step", "signals", "inbox", "message", "sent")
"""The kinds of a history's keys, whose second part is the run. Groups have only ids, and stay."""
_NOTES: Final = {"progress": 2, "running": 3}
"""The kinds of keys in which workers describe an attempt, each with the number of colons before the id."""
_WRAPPED: Final = {UNREAD_MESSAGE: "value.", REJECTED_JOB: "arguments."}
"""Where a leftover has the values that its caller sent."""


class FoundJob(NamedTuple):
    """A job to erase, as the latest record that was read describes it."""

    id: str
    lane: str
    batch: str
    """The batch that it belongs to, or that of its parent's step."""
    task: str


class Search:
    """What is known about the jobs with these ids or this argument. Raises InvalidConfig."""

    def __init__(self, ids: Collection[str], field: str | None, own_task: str = "") -> None:
        """`own_task` is the task that erases. Its jobs are likely to have the argument, and are kept."""
        path, _, value = field.partition("=") if isinstance(field, str) else ("", "", "")
        if field is not None and not (path.strip() and value.strip()):  # a bare name would match everyone
            raise InvalidConfig(key="field", reason=f"must be NAME=VALUE, not {field!r}")
        if isinstance(ids, str) or not (ids or field):
            raise InvalidConfig(key="ids", reason="give a list of job IDs, or a field")
        self._named = set(ids)
        self._field = field
        self._path = path
        self._own_task = own_task
        self.finds_all = True
        """False once the erasure has begun. A later call of the customer is then kept."""
        self.jobs: dict[str, FoundJob] = {}
        """By run, which tells the jobs that have had one id apart."""
        self.spared: set[str] = set()
        """The runs that have continued as another customer's. They lose only their earlier values."""
        self.edits: set[tuple[str, int, str]] = set()
        """The debounced calls that have waited: the job that each waited for, its time, and its run."""
        self.schedules: set[str] = set()
        self.messages: dict[str, set[str]] = defaultdict(set)
        """The keys of messages, by lane."""
        self.keys: dict[tuple[int, str], str | None] = {}
        """By partition and name, the state keys with data. One that stays has its run, which may be empty."""
        self._runs: set[str] = set()
        """Those of `jobs`, and of the markers of earlier erasures, which may have been interrupted."""
        self._asked: set[str] = set()
        """The runs and ids that this search is for. Other jobs are left from interrupted erasures."""
        self._ids: set[str] = set()
        self._outputs: set[str] = set()
        self._orders: set[str] = set()
        self._step_batches: dict[str, str] = {}
        """The run that has started each batch of children."""
        self._of_others: set[str] = set()
        self._ids_of_others: set[str] = set()
        self._shared: set[str] = set()
        """The runs that have had another customer's call. Their children may be that customer's."""
        self._parents: set[str] = set()
        self._child_batches: set[str] = set()
        self._erased_ids: set[str] = set()
        """These three and `spared` follow from those above, once a pass has seen each job's last record."""
        self._knowledge: object = None
        self._failed: set[str] = set()
        self._results: dict[str, set[tuple[int, int, str]]] = defaultdict(set)
        """By batch: the index, the end and the id of each wanted child that has a result."""
        self._copies: dict[str, Copies] = {}
        """By run: what other jobs have stored of the wanted ones."""
        self._holders: dict[str, str] = {}
        """The id of the job of each run whose keys stay."""

    @property
    def asked(self) -> dict[str, str]:
        """The task of each job that was asked for, unless its id now names a job that stays."""
        found = sorted(it for run, it in self.jobs.items() if run in self._asked)
        return {it.id: it.task for it in found if it.id not in self._ids_of_others}

    def end_pass(self) -> bool:
        """Return whether the pass has learned something with which another pass could find more."""
        self.spared = set(self._of_others)
        self._child_batches = {it for it, run in self._step_batches.items() if run not in self.spared}
        self._parents = self.jobs.keys() - self._shared
        self._erased_ids = self._ids - self._ids_of_others
        facts = self._runs, self._orders, self._child_batches, self._failed, self._copies, self._erased_ids
        known, results = self._knowledge, sum(map(len, self._results.values()))
        self._knowledge = *map(len, facts), len(self._asked), results, self.spared, self._parents
        return self._knowledge != known and bool(self._runs)

    def matches(self, call: TaskCall) -> bool:
        """Whether a call has the wanted argument."""
        wrapper = _WRAPPED.get(call.task, "")
        return self._field is not None and has_exact_field(wrapper + self._field, bytes(call.arguments))

    def is_of_another(self, call: TaskCall) -> bool:
        """Whether a call has another value in the argument, so that it belongs to another customer."""
        arguments = bytes(call.arguments)
        if self._field is None or call.id in self._named or not has_exact_field(self._path, arguments):
            return False
        return not (self.matches(call) or has_exact_field(f"{self._path}=null", arguments))

    def _takes(self, call: TaskCall) -> bool:
        """Note a call if it is wanted, and return whether it is."""
        run = run_of(call)
        is_named = (self.finds_all and call.id in self._named) or (
            (self.finds_all or call.is_follow_up) and call.task != self._own_task and self.matches(call)
        )
        batch = call.member.batch if call.member else ""
        receiver = json.decode(call.arguments)["job"] if call.task == UNREAD_MESSAGE else None
        is_wanted = (
            is_named
            or (run in self._runs and (run not in self._of_others or self.matches(call)))
            or batch in self._child_batches
            or call.parent_run in self._parents
            or receiver in self._erased_ids
        )
        if run in self._runs and self.is_of_another(call):
            self._shared.add(run)
        if not is_wanted or self.is_of_another(call):
            return False
        self._add(run, call.id)
        self.jobs[run] = FoundJob(call.id, call.lane, batch, call.task)
        if is_named or not self._asked.isdisjoint((self._step_batches.get(batch), call.parent_run, receiver)):
            self._asked |= {run, call.id}
        if call.pause_label is not None:
            self._orders.add(call.order)
        return True

    def _add(self, run: str, job: str) -> None:
        self._runs.add(run)
        self._ids.add(job)
        self._outputs.add(digest_of(run)[:DIGEST_DIGITS])

    def see_message(self, lane: str, key: bytes | None, value: bytes | None) -> None:
        """Read a message of a lane, be it scheduled, queued, settled or dead."""
        with suppress(ValueError, RecursionError):  # it is not a job
            call = decode_call(value or b"")
            if key and call.kind == "job" and self._takes(call):
                self.messages[lane].add(key.decode())

    def see_state(self, partition: int, key: bytes | None, value: bytes | None) -> None:
        """Read a record of the state topic, even one that was replaced. Each partition comes in order."""
        if key is None or value is None:
            return
        with suppress(ValueError, RecursionError):  # any writer of the topic can corrupt a record
            name = key.decode()
            for target, run in self._keys_in(name, value):
                self.keys[partition, target] = run

    def _keys_in(self, key: str, value: bytes) -> Iterator[tuple[str, str | None]]:
        """Yield the entries of `keys` that follow from a record."""
        kind, _, rest = key.partition(":")
        if kind == "job":
            status = decode_status(value)
            if self._see_status(status):
                self._holders[run_of(status.call)] = status.call.id
                yield key, run_of(status.call)
        elif kind in _PARTS:
            run = rest.partition(":")[0]
            self._see_history(run, key, value)
            if run in self.spared or (run in self._copies and run not in self._runs):
                yield key, run
            elif run in self._runs:
                yield key, None
        elif kind == "output" and rest[:DIGEST_DIGITS] in self._outputs:
            if all(digest_of(run)[:DIGEST_DIGITS] != rest[:DIGEST_DIGITS] for run in self.spared):
                yield from ((it, None) for it in (key, *(chunk.key for chunk in decode_output(value).chunks)))
        elif kind in _NOTES and key.split(":", _NOTES[kind])[-1] in self._ids:
            yield key, None
        elif kind == "next" and self._takes(call := decode_edit(value).call):
            self.edits.add((rest, call.enqueued_ms, run_of(call)))
            yield key, ""
        elif kind == "schedule" and (schedule := decode_schedule(value)) and self.matches(schedule.call):
            if self.finds_all:
                self.schedules.add(rest)
                yield key, ""
        elif key.startswith(FIFO) and rest.partition(":")[0] in self._orders:
            yield key, ""

    def _see_status(self, status: Status) -> bool:
        """Return whether a job's record has data to erase."""
        call = status.call
        run = run_of(call)
        if status.is_erased:
            self._add(run, call.id)
            return False
        is_wanted = self._takes(call)
        if is_wanted:
            self._of_others.discard(run)
            self._ids_of_others.discard(call.id)
            if status.errors:
                self._failed.add(call.id)
            if status.phase == "done" and call.member:
                self._results[call.member.batch].add((call.member.index, status.finished_ms or 0, call.id))
        elif call.id in self._ids:
            self._ids_of_others.add(call.id)
            if run in self._runs:
                self._of_others.add(run)
        quotes_error = self._see_errors(run, status.errors)
        if (is_wanted or (quotes_error and status.is_final)) and call.token != NO_MESSAGE:
            self.messages[call.lane].add(call.message_key)  # it may be gone from all but the queue's state
        if status.has_history_inside:
            self._see_history(run, HEAD, bytes(owned_of(status).journal))
        return run in self._runs or run in self._copies

    def _see_errors(self, run: str, errors: object) -> bool:
        quoted = ids_in(errors) & self._failed if errors and self._failed else None
        if quoted:
            self._copies.setdefault(run, Copies()).failed.update(quoted)
        return bool(quoted)

    def _see_history(self, run: str, key: str, value: bytes) -> None:
        for entry in _entries_in(key, value):
            self._see_errors(run, entry.error)
            if entry.kind == "jobs" and entry.batch:
                batch = id_of_named_batch(entry.batch)
                if run in self._runs:
                    self._step_batches[batch] = run
                for end in self._results.get(batch, ()):
                    self._copies.setdefault(run, Copies()).results.add((entry.name, *end))

    def rewrites(self, owners: Sequence[str], *, only_copies: bool = False) -> list[Rewrite]:
        """Return the command for each key. `owners` has a job id for each partition."""
        commands = []
        for (partition, key), run in self.keys.items():
            if only_copies and (run not in self._copies or run in self._runs - self.spared):
                continue
            copies = None if run is None else self._copies.get(run, Copies())
            commands.append(Rewrite(self._holders.get(run or "", owners[partition]), key, copies))
        return commands


def _entries_in(key: str, value: bytes) -> list[Entry]:
    if key.startswith(HEAD):
        parts = decode_head(value).parts or {}
        return [entry for name, part in parts.items() for entry in _entries_in(name, bytes(part))]
    return decode_chunk(value) if key.startswith(CHUNK_PREFIX) else []
