"""Runs the owner of one partition's jobs on an event loop, for a broker or for a directory (rules J1 to J7).

`_jobs.owner` decides. This module feeds it inputs, appends its writes, and performs its effects. Three
things hold:

- Commands of one turn of the loop share a change, and so a batch.
- An answer leaves, and an effect begins, only once that batch is committed.
- Whatever is dropped here, by an error or by the end of the owner, is still in the records. The index makes
  those records due again.

The broker's `jobs.leader` and `tasks.backends.directory` each implement `Host`, and make a `JobOwner`.
"""

from __future__ import annotations

import asyncio
import heapq
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple, Protocol, TypeVar

from millpond._jobs.owner.catalog import current_catalog
from millpond._jobs.owner.change import Change, Cold, Partition, Rights, Write, allow_all
from millpond._jobs.owner.commands import Answer, Command, Flush, Later, Leave, MemberEnded, Refused, Watched
from millpond._jobs.owner.effects import Effect, Produce, Send
from millpond._jobs.owner.machine import (
    Outcome,
    Performed,
    Produced,
    Tick,
    Unsure,
    checks_for,
    decide,
    effects_for,
    wait_begun_ahead_ms,
)
from millpond._jobs.owner.performing import EffectBackend, perform
from millpond._platform.background import Tasks, give_way
from millpond.wire.clocks import LastCorrection
from millpond.wire.errors import (
    BrokerNotReady,
    InvalidRequest,
    MillpondError,
    QueueFull,
    RecordTooLarge,
    UnknownTopic,
)
from millpond.wire.errors import Outcome as Written
from millpond.wire.jobs import NEVER_MS

T = TypeVar("T")

CHANGE_BYTES: Final = 256 << 10
CHANGE_INPUTS: Final = 100
"""A change takes no further input at this size, or after this many. That is some milliseconds of work."""
INPUTS_MAX: Final = 100_000
"""How many commands may wait to be decided, or for a later answer. Others are refused, and sent again."""
LATER_SECONDS: Final = 2.0
"""How long a command waits for a final answer. Then its sender gets `Later`, and sends it again."""
BUSY_MAX: Final = 2000
"""For how many jobs effects are under way at once. The others stay due."""
AGAIN_MS: Final = 1000
"""When a record is due again if its effects have not changed it."""
RECEIPT_SECONDS: Final = 0.05
"""How long an outcome for which nobody waits may lie in the inbox, to share the next command's write."""
DUE_TOGETHER: Final = 200
"""How many due records are taken from the index at once."""
TIMER_SECONDS: Final = (0.02, 1.0)
"""The least and the most time between two searches for due records. There is a most, because the wall clock
may be corrected during a wait.
"""
CHECK_SECONDS: Final = 0.5
"""The pause between two checks of jobs, while they find nothing wrong."""
FIRST_CHECKS: Final = (16, 0.1)
"""How many jobs a new owner checks together, and the seconds of the pause after them. It checks faster than
later, because it may follow a restore or a loss.
"""
CHECKS_MAX: Final = 64
"""The most jobs that are checked together, while checks keep finding something wrong."""
ROUND_TURNS: Final = 20
"""A round of checks is split into about this many turns, unless each would then check more jobs than a new
owner does.
"""
ROUND_SECONDS: Final = 2.0
"""The pause after all jobs were checked."""
CATALOG_SECONDS: Final = 10.0
"""How often a catalog catches up with the log if no command makes it."""
AHEAD_SECONDS: Final = 2.0
"""How often an owner searches for waits that began while the clock was ahead, and have lasted their time."""
REPEATS_MAX: Final = 100
"""How often one job is checked in a row while each check makes progress."""

_log: Final = logging.getLogger("millpond")

Done = Callable[[Any], None]
"""Takes a result, or the MillpondError that has prevented it."""

Rest = Callable[[float], Coroutine[Any, Any, None]]
"""Waits between two slices of reading for the catalog. It gets the seconds that the last one took."""


class Host(EffectBackend, Protocol):
    """The partition of an owner, and its way to queues and other owners."""

    def now_ms(self) -> int: ...

    def new_id(self) -> str: ...

    async def apply(self, change: Callable[[Partition], Sequence[Write]]) -> asyncio.Future[None]:
        """Call a function and append its writes, with no other change of the partition in between. The future
        says when all that the function has read and written is committed. The call and the future raise
        MillpondError.
        """

    async def preload(self, version: int, size_bytes: int) -> None:
        """Wait until so much of the log, from a record on, can be read without waiting for the disk."""


class _Input:
    """Something to do within a change."""

    __slots__ = ("done", "is_outdated", "key", "result", "until", "work")

    def __init__(self, work: Callable[[Change], Any], done: Done, key: str = "", until: float = 0.0) -> None:
        """`done` gets the result of `work`. A command also has its `key`, and the loop's time `until` which
        it waits for a write of that key while its answer is `Later`.
        """
        self.work = work
        self.done = done
        self.key = key
        self.until = until
        self.result: Any = None
        self.is_outdated = False
        """Whether a later input of the same change has written its key."""


class _Planned(NamedTuple):
    """The effects of a record, and the commit that they have to wait for."""

    effects: Sequence[Effect]
    committed: asyncio.Future[None]


class _WaitBegunAhead(NamedTuple):
    """A record whose wait began while the clock was ahead. The shortest wait sorts first."""

    length_ms: int
    version: int


class _Batch:
    """What one change has decided."""

    def __init__(self) -> None:
        self.inputs: list[_Input] = []
        self.effects: dict[str, Sequence[Effect]] = {}
        """The effects of each record that was written or due, by its key."""
        self.tokens: dict[str, str] = {}
        self.written: list[str] = []


class JobOwner:
    """Decides the commands of one partition, and does what follows from them. `stop` ends it."""

    def __init__(self, host: Host, rest: Rest = lambda _seconds: give_way()) -> None:
        self._host = host
        self._rest = rest
        self._change_seconds = 0.0
        """How long the last change took to decide."""
        self._loop = asyncio.get_running_loop()
        self._tasks = Tasks("owner")
        self._inbox: deque[_Input] = deque()
        self._has_input = asyncio.Event()
        self._receipts_timer: asyncio.TimerHandle | None = None
        self._parked: dict[str, list[_Input]] = {}
        """By key: the commands whose answer was `Later`. They are decided again when that key is written."""
        self._parked_count = 0
        self._due_keys: list[str] = []
        """The records that the current change has found due. Their effects begin even if it does not write
        them.
        """
        self._fresh_tokens: dict[str, str] = {}
        """By key: the token that this owner has made and not tried to produce (rule J3)."""
        self._producing: set[asyncio.Future[None]] = set()
        """A future for the end of each produce request that is under way."""
        self._planned: dict[str, _Planned | None] = {}
        """The keys whose effects are under way, each with the effects to do after those, if there are any."""
        self._partition: Partition | None = None
        self._awaited_ms = NEVER_MS
        """The time for which `_fire_timers` waits."""
        self._is_due_sooner = asyncio.Event()
        self._has_failed = False
        """Whether an effect or a timer has failed since the last search for due records."""
        self._error: MillpondError | None = None
        """Why the owner has stopped."""
        self._tasks.keep(self._decide_inputs, "owner")

    def start_timers(self) -> None:
        """Also do what no command asks for: fire timers, repeat effects, and check jobs."""
        self._tasks.keep(self._fire_timers, "timers")
        self._tasks.keep(self._fire_timers_ahead, "timers")
        self._tasks.keep(self._check_jobs, "checks")
        self._tasks.keep(self._follow_log, "catalog")

    async def stop(self, error: MillpondError) -> None:
        """End all work. Commands without an answer get this error."""
        self._error = error
        await self._tasks.stop()
        for waiting in (self._inbox, *self._parked.values()):
            for given in waiting:
                given.done(error)
        self._inbox.clear()
        self._parked.clear()

    # --- commands ---------------------------------------------------------------------------------------

    def submit(self, command: Command, done: Done, rights: Rights = allow_all) -> None:
        """Decide a command. `done` gets its answer, or an error after which it is to be sent again."""
        if len(self._inbox) + self._parked_count >= INPUTS_MAX:
            done(BrokerNotReady(reason=f"{INPUTS_MAX} commands wait for the owner of these jobs"))
            return
        until = self._loop.time() + LATER_SECONDS
        given = _Input(lambda change: decide(change, command, rights), done, command.key, until)
        if isinstance(command, Flush) and self._producing:
            waiting = self._tasks.start(asyncio.wait(set(self._producing), timeout=LATER_SECONDS), "flush")
            waiting.add_done_callback(lambda _task: self._add(given))  # behind the receipts
        else:
            self._add(given)

    async def ask(self, commands: Sequence[Command]) -> list[Answer]:
        """Return the answers to commands that need no rights. Raises MillpondError."""
        futures = [self._loop.create_future() for _ in commands]
        for command, future in zip(commands, futures, strict=True):
            self.submit(command, partial(_resolve, future))
        return [_value_or_raise(await future) for future in futures]

    async def _run(self, work: Callable[[Change], T]) -> T:
        """Run a function within the next change, and return its result once that change is committed."""
        future = self._loop.create_future()
        self._add(_Input(work, partial(_resolve, future)))
        result: T = _value_or_raise(await future)
        return result

    def _add(self, given: _Input) -> None:
        if self._error is not None:
            given.done(self._error)
        else:
            self._inbox.append(given)
            self._has_input.set()

    async def _decide_inputs(self) -> None:
        while True:
            await self._has_input.wait()
            self._has_input.clear()
            if self._receipts_timer is not None:
                self._receipts_timer.cancel()
                self._receipts_timer = None
            if not self._inbox:
                continue
            batch = _Batch()
            began = self._loop.time()
            try:
                committed = await self._host.apply(partial(self._decide_batch, batch))
            except MillpondError as error:
                self._fail(batch, error)
            except asyncio.CancelledError:
                self._inbox.extend(batch.inputs)  # so that `stop` gives them its error
                raise
            else:
                self._change_seconds = self._loop.time() - began
                self._follow_up(batch, committed)
            finally:
                if self._inbox:
                    self._has_input.set()
            if self._has_input.is_set():
                await asyncio.sleep(0)

    def _fail(self, batch: _Batch, error: MillpondError) -> None:
        """Give an error to the inputs of a change. If the change could not even begin, all that
        wait get it.
        """
        failed = batch.inputs
        if not failed:
            failed = [self._inbox.popleft() for _ in range(len(self._inbox))]
        for given in failed:
            given.done(error)

    def _decide_batch(self, batch: _Batch, partition: Partition) -> list[Write]:
        """Decide some inputs. In a directory, this runs in a thread while `_decide_inputs` waits."""
        change = Change(partition, self._host.now_ms(), self._host.new_id)
        self._partition = partition
        self._due_keys = []
        put_off: list[tuple[_Input, Write | None]] = []
        while self._inbox:
            if len(batch.inputs) >= CHANGE_INPUTS or change.size_bytes >= CHANGE_BYTES:
                break
            given = self._inbox.popleft()
            batch.inputs.append(given)
            given.result = _result_of(given, change)
            if isinstance(given.result, Later):
                put_off.append((given, change.written.get(given.key)))
        for given, write in put_off:
            given.is_outdated = change.written.get(given.key) is not write
        batch.written = list(change.written)
        batch.tokens = change.tokens
        batch.effects = {key: write.effects for key, write in change.written.items()}
        for key in self._due_keys:
            with suppress(Cold, ValueError, MillpondError):  # the record stays due
                batch.effects[key] = effects_for(change, key)
        return change.writes()

    def _follow_up(self, batch: _Batch, committed: asyncio.Future[None]) -> None:
        """After a change: decide again what has waited for it, and plan the answers and effects that follow
        its commit.
        """
        for key in batch.written:
            if key in self._parked:
                self._unpark(key)
        answered = []
        to_park = []
        for given in batch.inputs:
            if isinstance(given.result, Cold):
                self._tasks.start(self._add_when_cached(given, given.result), "preloading")
            elif isinstance(given.result, Later) and self._loop.time() < given.until:
                if given.result.is_reading:
                    self._add_after_others(given)
                elif given.is_outdated:
                    self._add(given)
                else:
                    to_park.append(given)
            else:
                answered.append(given)
        if to_park:
            self._park(to_park)
        keys = [
            key
            for key, effects in batch.effects.items()
            if self._plan(key, effects, committed, batch.tokens.get(key))
        ]
        committed.add_done_callback(partial(self._after_commit, answered, keys))
        if self._partition is not None and self._partition.index.next_due_ms < self._awaited_ms:
            self._is_due_sooner.set()

    async def _add_when_cached(self, given: _Input, cold: Cold) -> None:
        """Load the part of the log that an input needs, and then decide the input again."""
        try:
            await self._host.preload(cold.version, cold.size_bytes)
        except MillpondError as error:
            given.done(error)
            return
        except asyncio.CancelledError:
            self._inbox.append(given)  # so that `stop` gives it its error
            raise
        self._add(given)

    def _add_after_others(self, given: _Input) -> None:
        """Let an input read its next slice of the log once other requests have had their turns."""
        # Also if `stop` cancels the task, `_add` gives the input its error.
        resting = self._tasks.start(self._rest(self._change_seconds), "catalog")
        resting.add_done_callback(lambda _task: self._add(given))

    def _park(self, commands: list[_Input]) -> None:
        """Let commands wait until their keys are written, but no longer than LATER_SECONDS."""
        waiting = {}
        for given in commands:
            waiting[given.key] = self._parked.setdefault(given.key, [])
            waiting[given.key].append(given)
        self._parked_count += len(commands)
        self._loop.call_later(LATER_SECONDS, self._unpark_if_same, waiting)

    def _unpark_if_same(self, waiting: dict[str, list[_Input]]) -> None:
        for key, commands in waiting.items():
            if self._parked.get(key) is commands:
                self._unpark(key)

    def _unpark(self, key: str) -> None:
        commands = self._parked.pop(key, [])
        self._parked_count -= len(commands)
        for given in commands:
            self._add(given)
        commands.clear()  # or their timer would keep them, with their arguments

    # --- effects ----------------------------------------------------------------------------------------

    def _plan(
        self, key: str, effects: Sequence[Effect], committed: asyncio.Future[None], token: str | None
    ) -> bool:
        """Let a record's effects follow the commit. They replace those that an earlier version has planned
        and not begun. `token` is the one that this change has made for the job, if any. Returns whether
        the record needs a task for them.
        """
        if not effects or Produce not in map(type, effects):
            self._fresh_tokens.pop(key, None)
        elif token is not None:
            self._fresh_tokens[key] = token
        if key in self._planned:  # its task continues with these
            self._planned[key] = _Planned(effects, committed)
        elif effects and len(self._planned) < BUSY_MAX:
            self._planned[key] = _Planned(effects, committed)
            return True
        return False

    def _after_commit(self, answered: list[_Input], keys: list[str], committed: asyncio.Future[None]) -> None:
        _hand_out_results(answered, committed)
        if self._error is None:
            for key in keys:
                self._tasks.start(self._do_effects(key), "effects")

    async def _do_effects(self, key: str) -> None:
        """Do the planned effects of one record, until it has no further ones."""
        try:
            while True:
                planned = self._planned[key]
                if planned is None or not planned.effects:
                    return
                self._planned[key] = None
                await asyncio.shield(planned.committed)
                await _gather([self._do_effect(key, effect) for effect in planned.effects])
        except MillpondError:  # it was not committed
            self._has_failed = True
        finally:
            del self._planned[key]

    async def _do_effect(self, key: str, effect: Effect) -> bool:
        """Do an effect, and store its outcome. Returns whether the job has made progress."""
        try:
            if isinstance(effect, Produce):
                outcome = await self._produce(key, effect)
            else:
                outcome = await perform(self._host, effect)
            if isinstance(outcome, Later):
                return False
            has_written = await self._store_outcome(Performed(key, effect, outcome))
        except MillpondError:
            self._has_failed = True
            return False
        return has_written or outcome == Watched("ended")

    async def _store_outcome(self, performed: Performed) -> bool:
        """Decide the outcome of an effect, and return whether that has changed any record."""
        future = self._loop.create_future()
        given = _Input(partial(_has_written, performed), partial(_resolve, future))
        if self._error is None and _is_mere_receipt(performed):
            self._inbox.append(given)
            if self._receipts_timer is None:
                self._receipts_timer = self._loop.call_later(RECEIPT_SECONDS, self._has_input.set)
        else:
            self._add(given)
        self._unpark(performed.key)  # so that the same change answers the commands that wait for it
        has_written: bool = _value_or_raise(await future)
        return has_written

    async def _produce(self, key: str, request: Produce) -> Outcome:
        """Produce a message, unless that may have happened before (rule J3)."""
        if self._fresh_tokens.get(key) != request.message.key:
            return Unsure()
        del self._fresh_tokens[key]
        ended = self._loop.create_future()
        self._producing.add(ended)
        try:
            return await perform(self._host, request)
        except MillpondError as error:
            if error.outcome is not Written.NOT_WRITTEN:
                await asyncio.sleep(AGAIN_MS / 1000)
                return Unsure()
            is_refusal = isinstance(error, QueueFull) or not error.retriable
            if is_refusal and not request.passes_depth:  # the job's caller waits, and gets the error
                return Refused.of(error)
            # The message was certainly not written, so the same token may be tried again.
            self._fresh_tokens.setdefault(key, request.message.key)
            if isinstance(error, UnknownTopic | RecordTooLarge):
                return Refused.of(error)
            raise
        finally:
            self._producing.remove(ended)
            ended.set_result(None)

    # --- timers -----------------------------------------------------------------------------------------

    async def _fire_timers(self) -> None:
        """Wait until records are due, and decide them. This also repeats the effects that have failed."""
        least_s, most_s = TIMER_SECONDS
        after = 0
        last_ms = 0
        while True:
            self._is_due_sooner.clear()
            was_set_back = self._host.now_ms() < last_ms - AGAIN_MS
            last_ms = self._host.now_ms()
            if was_set_back:
                with suppress(MillpondError):
                    await self._run(lambda change: change.partition.index.make_postponed_due())
            due_ms = 0 if self._partition is None else self._partition.index.next_due_ms
            self._awaited_ms = due_ms
            left_s = (due_ms - self._host.now_ms()) / 1000
            if left_s > 0:
                timeout_s = None if due_ms == NEVER_MS else min(left_s, most_s)
                with suppress(TimeoutError):
                    async with asyncio.timeout(timeout_s):
                        await self._is_due_sooner.wait()
                # A busy partition changes all the time, and must not cause a search for each change.
                await asyncio.sleep(least_s if self._is_due_sooner.is_set() else 0)
                continue
            try:
                versions = await self._run(partial(self._take_due, after))
                await _gather([self._run(partial(self._tick, version)) for version in versions])
            except MillpondError:
                versions = []
                self._has_failed = True
            may_have_more = len(versions) == DUE_TOGETHER
            after = versions[-1] if may_have_more else 0
            if self._has_failed:  # effects that keep failing must not take all the time
                await asyncio.sleep(5 * least_s)
            elif not after:
                await asyncio.sleep(least_s)
            self._has_failed = False

    def _take_due(self, after: int, change: Change) -> list[int]:
        """Return due records from the version `after` on, and postpone them, so that the next search gets
        others.
        """
        index = change.partition.index
        versions = index.due(change.now_ms, DUE_TOGETHER, after)
        for version in versions:
            index.postpone(version, change.now_ms + AGAIN_MS)
        return versions

    async def _fire_timers_ahead(self) -> None:
        """End the waits that began while the clock was ahead, once they have lasted their time (rule S5)."""
        correction = LastCorrection()
        waits: list[_WaitBegunAhead] = []  # a heap
        searched_to = 0
        while True:
            await asyncio.sleep(AHEAD_SECONDS)
            if self._partition is None:
                continue
            latest_ms = self._partition.index.latest_ms
            waited_ms = correction.waited_ms(latest_ms, self._host.now_ms(), self._loop.time())
            if waited_ms is None:
                waits = []
                searched_to = 0
                continue
            with suppress(MillpondError):  # the next round continues from there
                while versions := await self._run(partial(_waiting_after, searched_to)):
                    reads = [self._run(partial(_wait_begun_ahead, version)) for version in versions]
                    for wait in filter(None, await _gather(reads)):
                        heapq.heappush(waits, wait)
                    searched_to = versions[-1]
                await self._end_waits(waits, waited_ms)

    async def _end_waits(self, waits: list[_WaitBegunAhead], waited_ms: int) -> None:
        """Take the waits that have lasted their time from the heap. After an error they are still in it."""

        def is_shortest_over() -> bool:
            return bool(waits) and waits[0].length_ms <= waited_ms

        while is_shortest_over():
            ended: list[_WaitBegunAhead] = []
            while is_shortest_over() and len(ended) < DUE_TOGETHER:
                ended.append(heapq.heappop(waits))
            ticks = [partial(self._tick, wait.version, is_by_clock_ahead=True) for wait in ended]
            try:
                await _gather([self._run(tick) for tick in ticks])
            except MillpondError:
                waits.extend(ended)
                heapq.heapify(waits)
                raise

    def _tick(self, version: int, change: Change, *, is_by_clock_ahead: bool = False) -> None:
        with suppress(MillpondError):  # a damaged record holds up no other
            key = change.partition.key_at(version)
            if key is not None:
                decide(change, Tick(key, is_by_clock_ahead))
                if key not in self._planned:
                    self._due_keys.append(key)

    async def _follow_log(self) -> None:
        """Keep a catalog near the end of the log, so that a list has little to read first."""
        while True:
            await asyncio.sleep(CATALOG_SECONDS)
            if self._partition is not None and self._partition.index.catalog is not None:
                with suppress(MillpondError):
                    while await self._run(current_catalog) is None:
                        await self._rest(self._change_seconds)

    # --- checks -----------------------------------------------------------------------------------------

    async def _check_jobs(self) -> None:
        """Go through the jobs that depend on a queue or on other jobs, round after round."""
        while self._partition is None:  # its index is still being built
            with suppress(MillpondError):
                await self._run(lambda _: None)
            await asyncio.sleep(CHECK_SECONDS if self._partition is None else 0)
        first_width, first_pause_s = FIRST_CHECKS
        await self._check_round(self._partition.index.newest, first_width, first_pause_s)
        while True:
            await asyncio.sleep(ROUND_SECONDS)
            index = self._partition.index
            if index.checked:
                least = min(first_width, 1 + index.checked // ROUND_TURNS)
                await self._check_round(index.newest, least, CHECK_SECONDS)

    async def _check_round(self, last: int, least: int, pause_s: float) -> None:
        """Check the records up to the version `last`, `least` at a time with a pause in between. While checks
        find something wrong, more go together and without a pause.
        """
        after = 0
        width = least
        while True:
            try:
                versions = await self._run(partial(_checked_between, after, last, width))
                has_found = any(await _gather([self._check(version) for version in versions]))
            except MillpondError:
                return
            if len(versions) < width:
                return
            after = versions[-1]
            if has_found:
                width = min(2 * width, CHECKS_MAX)
                await asyncio.sleep(0)
            else:
                width = least
                await asyncio.sleep(pause_s)

    async def _check(self, version: int) -> bool:
        """Check one job, again and again while that makes progress. Returns whether it has made any."""
        key = await self._run(lambda change: _or_none(change.partition.key_at, version))
        if key is None:
            return False
        for turn in range(REPEATS_MAX):
            checks = await self._run(lambda change: _or_none(checks_for, change, key))
            if not any(await _gather([self._do_effect(key, check) for check in checks or ()])):
                return turn > 0
        return True


def _result_of(given: _Input, change: Change) -> object:
    """Return the result of an input, or the error that it has raised."""
    savepoint = change.savepoint
    try:
        return given.work(change)
    except Cold as cold:
        return cold
    except MillpondError as error:  # such as a damaged log: the caller may try again with the next leader
        change.roll_back(savepoint)
        return error
    except Exception as error:  # a fault with one job must not end the owner of all
        change.roll_back(savepoint)
        _log.exception("the owner of jobs cannot decide about %r", given.key)
        return InvalidRequest(reason=f"the owner of this job has failed with {error!r}")


def _waiting_after(after: int, change: Change) -> list[int]:
    return change.partition.index.due_between(range(change.now_ms, NEVER_MS), after, DUE_TOGETHER)


def _wait_begun_ahead(version: int, change: Change) -> _WaitBegunAhead | None:
    key = _or_none(change.partition.key_at, version)
    if key is None:
        return None
    length_ms = _or_none(wait_begun_ahead_ms, change, key)
    if length_ms is None:
        return None
    return _WaitBegunAhead(length_ms, version)


def _checked_between(after: int, last: int, limit: int, change: Change) -> list[int]:
    return [version for version in change.partition.index.checked_after(after, limit) if version <= last]


def _or_none(read: Callable[..., T], *given: object) -> T | None:
    """Call a function that reads a record. None if the record is damaged, which must hold up no other."""
    with suppress(MillpondError, ValueError):
        return read(*given)
    return None


def _is_mere_receipt(performed: Performed) -> bool:
    """Whether an outcome only says that its effect need not be repeated, so that no job waits for it."""
    _, effect, outcome = performed
    if isinstance(effect, Produce):
        return effect.passes_depth and isinstance(outcome, Produced)
    return isinstance(effect, Send) and isinstance(effect.commands[0], MemberEnded | Leave)


def _has_written(performed: Performed, change: Change) -> bool:
    """Decide the outcome of an effect, and return whether that has changed any record."""
    savepoint = change.savepoint
    decide(change, performed)
    return change.savepoint > savepoint


def _hand_out_results(inputs: list[_Input], committed: asyncio.Future[None]) -> None:
    """Give inputs their results, or the error if their change was not committed."""
    error = committed.exception()
    for given in inputs:
        given.done(error or given.result)


def _resolve(future: asyncio.Future[Any], result: object) -> None:
    if not future.done():
        future.set_result(result)


def _value_or_raise(result: T | MillpondError) -> T:
    """Return a result, or raise it if it is an error."""
    if isinstance(result, MillpondError):
        raise result
    return result


async def _gather(works: Sequence[Awaitable[T]]) -> list[T]:
    """Await all, and then raise the first error. No work outlives the call."""
    if len(works) == 1:
        return [await works[0]]
    results: list[Any] = await asyncio.gather(*works, return_exceptions=True)
    for result in results:
        if isinstance(result, BaseException):
            raise result
    return results
