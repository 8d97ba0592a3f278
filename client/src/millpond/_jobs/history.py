"""The history of a job with steps: the outcomes of its steps, and the signals that the job has got.

The job's owner stores it as a row of *chunks*, each with the entries of one write. Applying the entries in
that order gives every reader the same state (rule J11).

`passes` keeps a `JobHistory` for a running body, and `describing` reads one for people. `owner.steps` stores
the chunks.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import Final, Literal, TypeAlias

from msgspec import Raw, Struct, field, json
from msgspec.structs import replace

from millpond._jobs.call import NULL, TaskCall, encode
from millpond._jobs.sizes import VALUE_BYTES_MAX
from millpond.wire.clocks import is_ahead
from millpond.wire.errors import InvalidRequest

STEPS_MAX: Final = 10_000
"""The most steps of a job, and the most signals."""
RUN_MARKER: Final = re.compile(r": prompt (\w{16})-(\w{8})-(\w{8})$")
"""Ends the name of the step that identifies an agent's run. It does not count towards `STEPS_MAX`."""
SENT: Final = "millpond: sent after "
"""With the turn of an outcome: names the `calls` entries that note the body's next sends with an ID."""
SENDS: Final = "millpond: sends after "
"""The same for its sends without an ID."""
HISTORY_BYTES_MAX: Final = 64 << 20
FAILED_TRIES_MAX: Final = 10
"""A history remembers this many of a step's failed tries for people to see, the latest ones."""

Kind: TypeAlias = Literal["step", "sleep", "signal", "message", "jobs"]
EntryState: TypeAlias = Literal[
    "done",
    "failed",
    "timed_out",
    "waiting",
    "held",
    "tried",
    "calls",
    "child",
    "drop",
    "sent",
    "ended",
    "expired",
]


class Raised(Struct, frozen=True, omit_defaults=True):
    """A stored exception. `classes` has the module and the name of its class, and of each base class.
    `members` are the exceptions in an exception group.
    """

    type: str
    message: str
    traceback: str = ""
    classes: tuple[tuple[str, str], ...] = ()
    args: Raw = NULL
    attributes: Raw = NULL
    members: tuple[Raised, ...] = ()
    parts: Raw = NULL
    """Its arguments and attributes with their types. Legacy SDKs store `args` and `attributes` instead."""


class Cancellation(Struct, frozen=True, omit_defaults=True):
    """How a coroutine's call of a step was cancelled, as by `asyncio.timeout`."""

    after_ms: int = 0
    """When it was cancelled, counted from the first step of its pass."""
    timers: tuple[str, ...] = ()
    """Names the timers that have brought it about, as far as they are known."""
    is_from_function: bool = False
    """Whether the step's function has raised CancelledError although nobody had cancelled its task."""


class Expiry(Struct, frozen=True, omit_defaults=True):
    """How a timer of the body has fired that had run beside a call."""

    timer: str
    """Names the timer, as `Cancellation.timers` does."""
    after_ms: int = 0
    """Counted from the latest start or end of a call, or expiry: when the timer was set if `is_beside_call`,
    and otherwise when it fired.
    """
    is_beside_call: bool = False
    """Whether a call was still under way."""
    count: int = 1
    """How many timers of this name have fired in a row. 0 withdraws the expiry that is otherwise the same."""
    next_step: str = ""
    """The first new call that the body has made afterwards, behind a line break."""


class Entry(Struct, frozen=True, omit_defaults=True):
    """One fact about the step `name`. Its `state` says which kind of fact.

    - `done`, `failed`, `timed_out`: an outcome, which is final.
    - `held`: a failure that is not final yet. Later passes get it too. It becomes `failed` when the body goes
      on from it, and `tried` if the attempt ends first.
    - `tried`: a failure with which an attempt has ended. The step runs again in the next attempt.
    - `waiting`: the start of a wait, also of one between two tries of a function. For children, `index` is
      their number.
    - `calls`: the digests of the step's children from `index` on.
    - `child`: the end of the child `index`.
    - `sent`: a signal. With `tries`, it replaces an earlier one, and can be replaced until it is accepted.
    - `drop`: the step and all later ones are dropped, and the generation after `index` begins.
    - `expired`: the job's expiry number `index`, which came after the turn `after`. Its kind is `sleep` for
      a pause.
    - `ended`: only legacy SDKs store it.
    """

    name: str
    state: EntryState
    at_ms: int
    kind: Kind = "step"
    started_ms: int = 0
    until_ms: int | None = None
    value: Raw = NULL
    shape: Raw = NULL
    """The types that the JSON of `value` does not tell, or why there is no value."""
    error: Raised | None = None
    batch: str = ""
    index: int = 0
    task: str = ""
    is_legacy: bool = field(default=False, name="is_released")
    """For a timeout: a legacy pass has continued past it, so it counts even if the owner has a signal."""
    turn: int = 0
    """The body gets outcomes in the order of their turns, which count from 1. Legacy SDKs store none."""
    after: int = 0
    """The latest turn whose outcome the body had got when it made this call."""
    overlaps: bool = False
    """Whether another call of the body was under way beside this one."""
    offset_ms: int = 0
    """For a call that began beside another: when, counted from the first call of its pass. Work outside
    steps may have started the call, so a later pass waits that long for it.
    """
    cancellation: Cancellation | None = None
    """For a failure that is the cancellation of the call. It replaces an outcome that was stored, but that
    the body has never got.
    """
    has_result: bool = False
    """For a held timeout or cancellation: whether the function has returned `value` after all. That result
    counts unless the body continues past the failure.
    """
    tries: int = 0
    """For a function: how many of its tries have failed. For children: the job's number of retries by hand
    when they were last started.
    """
    again: tuple[int, ...] = ()
    """For children after a retry by hand: the indexes of those that run again."""
    channel: str = ""
    """For a message: its channel. `index` is its number."""
    expiry: Expiry | None = None
    callee: int = 0
    """For a call of the body's own branch: a checksum of its function or its children's task, or else 1. It
    is 0 for other branches, and in histories from before feature level 27.
    """
    marks: tuple[int, ...] = ()
    """For a call of another branch: checksums of its asyncio task, and of that task's ancestors."""
    changes: Raw = NULL
    """Only feature level 28 stores it: the function has changed an object that it got or captured."""

    @property
    def is_outcome(self) -> bool:
        return self.state in ("done", "failed", "timed_out")


decode_chunk: Final = json.Decoder(list[Entry]).decode


def final_of(held: Entry) -> Entry:
    """Return a held failure as an outcome."""
    return replace(held, state="failed", value=NULL, shape=NULL, has_result=False)


def result_of(held: Entry) -> Entry:
    """Return the outcome of a function that returned too late, unless the body has continued past that."""
    return replace(held, state="done", error=None, cancellation=None, has_result=False)


def history_too_large() -> InvalidRequest:
    """Return the error of a job whose steps have reached their bound."""
    return InvalidRequest(
        reason=f"the steps of a job can store {HISTORY_BYTES_MAX >> 20} MiB in all; store references"
    )


def late_signal(name: str, why: str = "its wait has timed out") -> InvalidRequest:
    """Return the error of a signal that no step can take any more."""
    return InvalidRequest(reason=f"the signal {name!r} comes too late: {why}")


def digest_of(*parts: object) -> str:
    """Return 32 hexadecimal digits that follow from these values. They name stored things."""
    return hashlib.blake2b(encode(parts), digest_size=16).hexdigest()


def run_of(call: TaskCall) -> str:
    """Return the name of a job's history. All messages of the job share it, and a later job with the same id
    has another.
    """
    return _digest_of_run(call.id, call.enqueued_ms)


_digest_of_run: Final = lru_cache(maxsize=1024)(digest_of)


def first_chunk_of(entries: Sequence[Entry]) -> Sequence[Entry]:
    """Return as many of the first entries as fit one chunk, but at least one."""
    if len(entries) == 1:
        return entries
    size_bytes = 0
    for count, entry in enumerate(entries):
        size_bytes += len(encode(entry))
        if count and size_bytes > VALUE_BYTES_MAX:
            return entries[:count]
    return entries


class JobHistory:
    """What this process knows of one job's history."""

    def __init__(self, call: TaskCall) -> None:
        self.run = run_of(call)
        self.steps: dict[str, Entry] = {}
        """The latest entry of each step, in the order in which the steps began."""
        self.waits: dict[str, Entry] = {}
        """The latest `waiting` entry of each step. It still counts after a failure that is not final."""
        self.signals: dict[str, Entry] = {}
        self.children: dict[str, dict[int, Entry]] = {}
        """For each step with children: the `child` entries, by their index."""
        self.calls: dict[str, dict[int, Raw]] = {}
        """For each step with children: the values of its `calls` entries, by their index."""
        self.failed_tries: dict[str, list[Entry]] = {}
        self.expiries: dict[str, list[Entry]] = {}
        """The `expired` entries of each step, which may have no other entry yet."""
        self._has_changes = False
        """Whether any entry has had `changes`."""
        self.generation = 0
        """How often the job was retried from a step, or has begun a new run."""
        self.run_number = 0
        """The generation with which the current run has begun."""
        self.dropped = ""
        """The step from which the job was last retried."""
        self.dropped_ms = 0
        self.unread_messages = 0
        """How many messages wait in the job's channels. Only `read_history` sets it."""
        self.unread_channels: dict[str, int] = {}
        """The same by channel."""
        self.chunks = 0
        """How many chunks are applied."""

    def apply_chunks(self, chunks: Iterable[Raw]) -> None:
        """Apply the next chunks."""
        for chunk in chunks:
            self.chunks += 1
            for entry in decode_chunk(chunk):
                self.apply(entry)

    def takes(self, entry: Entry) -> bool:
        """Whether an entry would count. One that repeats a known fact, or has lost a race, does not."""
        known = self.steps.get(entry.name)
        match entry.state:
            case "drop":
                return entry.index >= self.generation
            case "sent":
                has_timed_out = known is not None and known.state == "timed_out"
                return (entry.name not in self.signals or entry.tries > 0) and not has_timed_out
            case "child":
                return entry.index not in self.children.get(entry.name, ())
            case "calls":
                return entry.name not in self.waits
            case "expired":
                return all(expiry.index != entry.index for expiry in self.expiries.get(entry.name, ()))
            case "timed_out" if entry.kind == "signal" and entry.name in self.signals:
                # The signal came first, but a legacy pass may have continued past the timeout (rule J9).
                has_outcome = known is not None and known.is_outcome
                return entry.is_legacy and not has_outcome
        if known is not None and known.is_outcome:  # only a cancellation can replace an outcome
            return entry.cancellation is not None and known.state != "failed"
        if entry.state == "waiting":
            begun = self.waits.get(entry.name)
            if begun is None or entry.tries > begun.tries:
                return True
            return is_ahead(begun.at_ms, entry.at_ms)  # it corrects a wrong clock's start (rule S5)
        return known != entry

    def apply(self, entry: Entry) -> None:
        """Apply an entry, if it counts."""
        if not self.takes(entry):
            return
        if entry.changes != NULL:
            self._has_changes = True
            if (shape := bytes(entry.shape)).startswith(b"["):  # such an entry has its shape inside a list
                entry = replace(entry, shape=Raw(shape[1:-1]))
        name = entry.name
        match entry.state:
            case "drop":
                self._drop(entry)
            case "sent":
                self.signals[name] = entry
            case "calls":
                self.calls.setdefault(name, {})[entry.index] = entry.value
            case "child":
                self.children.setdefault(name, {})[entry.index] = entry
            case "expired":
                self.expiries.setdefault(name, []).append(entry)
            case "timed_out" if entry.kind == "signal":
                self.signals.pop(name, None)
                self.steps[name] = entry
            case "waiting":
                self._note_failed_try(entry)
                for index in entry.again:
                    self.children.get(name, {}).pop(index, None)
                self.steps[name] = self.waits[name] = entry
            case "tried" if entry.kind == "step":
                self._note_failed_try(entry)
                self.waits.pop(name, None)  # the next attempt of the job has all tries of the step again
                self.steps[name] = entry
            case "tried" if entry.kind != "jobs":
                self.steps[name] = self.waits.get(name, entry)
            case _:
                self.steps[name] = entry

    def _drop(self, entry: Entry) -> None:
        for name in self.names_from(entry.name):
            if name in self.steps and (turn := self.steps[name].turn):
                self.calls.pop(f"{SENT}{turn}", None)
                self.calls.pop(f"{SENDS}{turn}", None)
            for facts in (self.steps, self.waits, self.signals, self.children, self.calls, self.failed_tries):
                facts.pop(name, None)
        self.expiries = {name: entries for name, entries in self.expiries.items() if name in self.steps}
        self.generation = entry.index + 1
        if not entry.name:  # a new run
            self.run_number = self.generation
        self.dropped = entry.name
        self.dropped_ms = entry.at_ms

    def _note_failed_try(self, entry: Entry) -> None:
        tries = self.failed_tries.get(entry.name, [])
        if entry.error is not None and entry not in tries:
            self.failed_tries[entry.name] = [*tries, entry][-FAILED_TRIES_MAX:]

    def changing_steps(self) -> list[str]:
        """Return the steps whose stored `changes` a replay of feature level 28 would restore, in their order.
        A step that runs again from its first try, or that a retry has dropped, has none.
        """
        if not self._has_changes:
            return []

        def has_changes(entry: Entry) -> bool:
            wait = None if entry.is_outcome else self.waits.get(entry.name)
            return entry.state != "tried" and any(it and it.changes != NULL for it in (entry, wait))

        return [entry.name for entry in list(self.steps.values()) if has_changes(entry)]

    def names_from(self, first: str) -> list[str]:
        """Return the name of a step and of all later ones. A name that no step has, such as a signal's, comes
        alone.
        """
        if first not in self.steps:
            return [first]
        names = list(self.steps)
        return names[names.index(first) :]
