"""Finds the jobs to erase, and the keys of the records that hold their data (rule J29).

A `Search` is shown each record of the app once, and notes which run it belongs to. `Search.found` then walks
from the wanted runs to their children, and collects their records.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from msgspec import Struct, json

from millpond._core.admin.matching import forms_of, meanings_of, values_at
from millpond._jobs.call import TaskCall, decode_call
from millpond._jobs.history import decode_chunk, digest_of, run_of
from millpond._jobs.ids import id_of_named_batch
from millpond._jobs.output.stored import decode_output
from millpond._jobs.owner.commands import Copies
from millpond._jobs.owner.effects import decode_edit
from millpond._jobs.owner.erasing import ids_in
from millpond._jobs.owner.output import DIGEST_DIGITS
from millpond._jobs.owner.records import HEAD, owned_of
from millpond._jobs.owner.steps import CHUNK_PREFIX, decode_head
from millpond._jobs.status import Status, decode_status
from millpond.tasks._rules.leftovers import REJECTED_JOB, UNREAD_MESSAGE
from millpond.tasks._rules.schedules import decode_schedule
from millpond.wire.jobs import FIFO, JOB, NO_MESSAGE

_PARTS: Final = ("steps", "slot", "step", "signals", "inbox", "message", "sent")
"""The kinds of a history's keys, whose second part is the run. Groups have only ids, and stay."""
_NOTES: Final = {"progress": 2, "running": 3}
"""The kinds of keys in which workers describe an attempt, each with the number of colons before the id."""
_WRAPPED: Final = {UNREAD_MESSAGE: "value.", REJECTED_JOB: "arguments."}
"""Where a leftover has the values that its caller sent."""

StateKey = tuple[int, str]
"""A partition of the state topic, and a key."""


class Wanted:
    """The jobs that an erase is for: those with these ids, or with one of these fields of the same name."""

    def __init__(self, ids: Collection[str], fields: Collection[str], own_task: str = "") -> None:
        """`own_task` is the task that erases. Its jobs are likely to have the argument, and are kept."""
        self.ids = set(ids)
        self.own_task = own_task
        self.has_begun = False
        """Whether the erasure has begun. A later call of the customer is then kept."""
        self.matched: set[str] = set()
        """The ids and fields for which something was found."""
        self._path = ""
        self._fields = defaultdict[object, set[str]](set)
        for each in fields:
            path, _, value = each.partition("=")
            self._path = path.strip()
            for meaning in meanings_of(value.strip()):
                self._fields[meaning].add(each)

    def fields_of(self, call: TaskCall) -> set[str] | None:
        """Return the wanted fields that a call has, or None if it has another customer's value."""
        wrapper = _WRAPPED.get(call.task, "")
        forms = forms_of(values_at(wrapper + self._path, bytes(call.arguments))) if self._path else set()
        fields = {each for form in forms for each in self._fields.get(form, ())}
        return fields if fields or not forms or "null" in forms or wrapper or call.id in self.ids else None


class Run(Struct, gc=False):
    """What is known of one run of a job. Calls of other customers add only `of_another`."""

    id: str
    task: str = ""
    """Empty if it has no call that could be wanted."""
    lane: str = ""
    batch: str = ""
    partition: int | None = None
    """That of its status, if it has had one."""
    of_another: int | None = None
    """If it has had another customer's call: a hash of it, which spares parsing it again."""
    is_spared: bool = False
    """Whether it is now another customer's. It then loses only its earlier values."""
    has_failed: bool = False
    orders: tuple[str, ...] = ()
    results: tuple[tuple[str, int, int], ...] = ()
    """Each batch for which it has had a result, with its index and its end."""
    messages: dict[tuple[str, str], bool] = {}
    """By lane and key: whether the message is to go even if the run is spared."""


@dataclass
class Found:
    """What is to be erased."""

    jobs: dict[str, Run] = field(default_factory=dict)
    """By run, parents first."""
    asked: dict[str, str] = field(default_factory=dict)
    """The tasks of these jobs by id, without the spared ones and those left from interrupted erasures."""
    edits: list[tuple[str, int, str]] = field(default_factory=list)
    """The debounced calls that have waited: the job that each waited for, its time, and its run."""
    messages: defaultdict[str, set[str]] = field(default_factory=lambda: defaultdict(set))
    """The keys of messages, by lane."""
    keys: dict[StateKey, tuple[str, Copies | None]] = field(default_factory=dict)
    """The `job` and `copies` of each key's `Rewrite`. An empty job stands for any of the partition."""
    with_copies: set[StateKey] = field(default_factory=set)
    """Those of the keys that belong to jobs which stay, and have copies."""


class Search:
    """An index of an app's records. It has names and ids, and none of their data."""

    def __init__(self, wanted: Wanted) -> None:
        self.wanted: Final = wanted
        self.schedules: dict[str, int] = {}
        """The schedules that have had a wanted field, with their partitions."""
        self._runs: dict[str, Run] = {}
        self._asked: dict[str, None] = {}
        self._marked: dict[str, None] = {}
        """The runs with the markers of earlier erasures, which may have been interrupted."""
        self._latest: dict[str, str] = {}
        """By id, the run of the last status."""
        self._children = defaultdict[tuple[str, str], dict[str, None]](dict)
        """The runs that name a parent's run, a batch, or the job that their unread message was for."""
        self._keys = defaultdict[tuple[str, str], set[StateKey]](set)
        """The keys that name a run, an output, a job or an order."""
        self._edits: dict[str, tuple[int, str, int]] = {}
        self._steps = defaultdict[str, dict[str, str]](dict)
        """By run and batch, the name of the step that has started those children."""
        self._quotes = defaultdict[str, set[tuple[str, tuple[str, str] | None]]](set)
        """By id: the runs whose errors name it, each with its message if that has ended with the error."""

    def see_message(self, lane: str, key: bytes | None, value: bytes | None) -> None:
        """Read a message of a lane, be it scheduled, queued, settled or dead."""
        with suppress(ValueError, RecursionError):  # it is not a job
            call = decode_call(value or b"")
            if key and call.kind == "job":
                run, fields = self._see_call(call)
                if fields is not None:
                    message = lane, key.decode()
                    run.messages[message] = bool(fields) or run.messages.get(message, False)

    def see_state(self, partition: int, key: bytes | None, value: bytes | None) -> None:
        """Read a record of the state topic, even one that was replaced. Each partition comes in order."""
        if key is None or value is None:
            return
        with suppress(ValueError, RecursionError):  # any writer of the topic can corrupt a record
            name = key.decode()
            kind, _, rest = name.partition(":")
            if kind == "job":
                self._see_status(partition, decode_status(value))
            elif kind in _PARTS:
                self._keys["run", rest.partition(":")[0]].add((partition, name))
                self._see_history(rest.partition(":")[0], name, value)
            elif kind == "output":
                names = name, *(chunk.key for chunk in decode_output(value).chunks)
                self._keys["output", rest[:DIGEST_DIGITS]].update((partition, it) for it in names)
            elif kind in _NOTES:
                self._keys["job", name.split(":", _NOTES[kind])[-1]].add((partition, name))
            elif name.startswith(FIFO):
                self._keys["order", rest.partition(":")[0]].add((partition, name))
            elif kind == "next" and self._see_call(call := decode_edit(value).call)[1] is not None:
                self._edits[run_of(call)] = partition, rest, call.enqueued_ms
            elif kind == "schedule" and (schedule := decode_schedule(value)):
                fields = self.wanted.fields_of(schedule.call)
                if fields and not self.wanted.has_begun:
                    self.wanted.matched |= fields
                    self.schedules[rest] = partition

    def _run_of(self, call: TaskCall) -> Run:
        return self._runs.get(name := run_of(call)) or self._runs.setdefault(name, Run(call.id))

    def _see_call(self, call: TaskCall) -> tuple[Run, set[str] | None]:
        """Return a call's run, and `Wanted.fields_of`."""
        wanted, run = self.wanted, self._run_of(call)
        arguments = hash((call.task, bytes(call.arguments)))
        if arguments == run.of_another or (fields := wanted.fields_of(call)) is None:
            run.of_another = arguments
            return run, None
        may_match = call.task != wanted.own_task and (call.is_follow_up or not wanted.has_begun)
        names = set(fields if may_match else ())
        if call.id in wanted.ids and not wanted.has_begun:
            names.add(call.id)
        if names:
            wanted.matched |= names
            self._asked[run_of(call)] = None
        run.task, run.lane = sys.intern(call.task), sys.intern(call.lane)
        run.batch = call.member.batch if call.member else ""
        if call.pause_label is not None and call.order not in run.orders:
            run.orders += (call.order,)
        receiver = json.decode(call.arguments)["job"] if call.task == UNREAD_MESSAGE else ""
        for link in ("run", call.parent_run), ("batch", run.batch), ("job", receiver):
            if link[1]:
                self._children[link][run_of(call)] = None
        return run, fields

    def _see_status(self, partition: int, status: Status) -> None:
        call, name = status.call, run_of(status.call)
        self._latest[call.id] = name
        if status.is_erased:
            self._marked[name] = None
            self._run_of(call).is_spared = False
            return
        run, fields = self._see_call(call)
        run.partition = partition
        run.is_spared = fields is None or (run.is_spared and not fields)
        message = None if call.token == NO_MESSAGE else (call.lane, call.message_key)
        if not run.is_spared:
            run.has_failed |= bool(status.errors)
            if message:  # it may be gone from all but the queue's state
                run.messages[message] = True
            if status.phase == "done" and call.member:
                result = call.member.batch, call.member.index, status.finished_ms or 0
                run.results = tuple({*run.results, result})
        for job in ids_in(status.errors) if status.errors else ():
            self._quotes[job].add((name, message if status.is_final else None))
        if status.has_history_inside:
            self._see_history(name, HEAD, bytes(owned_of(status).journal))

    def _see_history(self, run: str, key: str, value: bytes) -> None:
        if key.startswith(HEAD):
            for name, part in (decode_head(value).parts or {}).items():
                self._see_history(run, name, bytes(part))
        for entry in decode_chunk(value) if key.startswith(CHUNK_PREFIX) else ():
            for job in ids_in(entry.error) if entry.error else ():
                self._quotes[job].add((run, None))
            if entry.kind == "jobs" and entry.batch:
                self._steps[run][id_of_named_batch(entry.batch)] = entry.name

    def _asked_with_descendants(self) -> dict[str, Run]:
        runs: dict[str, Run] = {}
        waiting = list(self._asked)
        for name in waiting:  # the list grows meanwhile
            if name not in runs:
                run = runs[name] = self._runs[name]
                links = [("run", name)] if run.of_another is None else []  # or its children may be another's
                if not run.is_spared:
                    links += [("batch", it) for it in self._steps.get(name, ())]
                    links += [("job", run.id)] if self._latest.get(run.id, name) == name else []
                waiting.extend(child for link in links for child in self._children.get(link, ()))
        return runs

    def found(self) -> Found:
        """Return what is to be erased, according to the records so far."""
        asked = self._asked_with_descendants()
        runs = asked | {name: self._runs[name] for name in self._marked}
        found = Found(jobs={name: run for name, run in runs.items() if run.task})
        for name, run in asked.items():
            latest = runs.get(self._latest.get(run.id, name))
            if latest is not None and not latest.is_spared:
                found.asked[run.id] = run.task
        copies = defaultdict[str, Copies](Copies)
        results = defaultdict[str, list[tuple[int, int, str]]](list)
        for name, run in runs.items():
            for (lane, key), is_certain in run.messages.items():
                if is_certain or not run.is_spared:
                    found.messages[lane].add(key)
            for holder, message in self._quotes.get(run.id, ()) if run.has_failed else ():
                copies[holder].failed.add(run.id)
                if message:
                    found.messages[message[0]].add(message[1])
            for batch, index, finished_ms in run.results:
                results[batch].append((index, finished_ms, run.id))
            if edit := self._edits.get(name):
                found.edits.append((*edit[1:], name))
                found.keys[edit[0], f"next:{edit[1]}"] = "", Copies()
            for order in run.orders:
                found.keys |= dict.fromkeys(sorted(self._keys.get(("order", order), ())), ("", Copies()))
            gone = [] if run.is_spared else [("run", name), ("output", digest_of(name)[:DIGEST_DIGITS])]
            for link in ("job", run.id), *gone:
                found.keys |= dict.fromkeys(sorted(self._keys.get(link, ())), ("", None))
        for holder, steps in self._steps.items():
            for batch in steps.keys() & results.keys():
                copies[holder].results.update((steps[batch], *end) for end in results[batch])
        for name in (*runs, *sorted(copies)):
            self._add_rewritten(found, name, copies, stays=name not in runs or runs[name].is_spared)
        for name, partition in self.schedules.items():
            found.keys[partition, f"schedule:{name}"] = "", Copies()
        return found

    def _add_rewritten(self, found: Found, name: str, copies: dict[str, Copies], *, stays: bool) -> None:
        """Add the keys of a run that are written again: its status, and its history if it stays."""
        run = self._runs.get(name) or Run("")
        keys = dict.fromkeys(sorted(self._keys.get(("run", name), ())), name) if stays else {}
        if run.partition is not None:
            keys[run.partition, JOB + run.id] = self._latest[run.id]
        found.keys |= {key: (run.id, copies.get(its, Copies())) for key, its in keys.items()}
        if stays and name in copies:
            found.with_copies |= keys.keys()
