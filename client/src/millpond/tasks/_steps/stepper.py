"""Connects the calls of a body to its `Pass`, from any thread or event loop, and ends the pass."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple, NoReturn, TypeVar

from millpond._core.tasks.call import Pause
from millpond._core.tasks.jobs import Jobs
from millpond._core.tasks.journal import Entry, Kind
from millpond._core.tasks.passes import Admission, Overtaken, Pass
from millpond.tasks._raised import Snooze, leaves_of
from millpond.tasks.session import Session, Work
from millpond.wire.errors import InvalidArguments, InvalidRequest, MillpondError

if TYPE_CHECKING:
    import asyncio

T = TypeVar("T")

OUTAGE_MS: Final = 300_000
"""How long a pass tries to store a step. Then it ends, and the step runs again."""
AGAIN_SECONDS: Final = 1.0
IDLE_TURNS: Final = 20
"""A branch that has to wait ends the pass when no step has run for this many turns of the event loop."""
BRANCH_SECONDS: Final = 10.0
"""How long it waits for branches that are busy outside steps: one may be a heartbeat that never ends."""
POLL_SECONDS: Final = 0.01

_log: Final = logging.getLogger("millpond")


class Suspended(BaseException):
    """Ends a pass of a job. It is no failure, and catching it changes nothing."""


def _is_no_suspension(record: logging.LogRecord) -> bool:
    """The loop logs the exception of a branch that nobody has awaited, and error trackers report that."""
    error = record.exc_info[1] if record.exc_info else None
    return error is None or not all(isinstance(it, Suspended) for it in leaves_of(error))


class Stop(NamedTuple):
    """Why a pass has ended early. `snooze` comes again after `seconds`, or when its `pause` is over."""

    kind: Literal["snooze", "fail", "error", "unfit"]
    error: BaseException | None = None
    pause: Pause | None = None
    seconds: float = 0.0


class Stepper:
    """The state of one pass in the process of its body."""

    def __init__(
        self,
        session: Session,
        admission: Admission,
        attempt: int,
        delivery: int,
        is_cancelled: Callable[[], bool],
        *,
        limit_s: float,
    ) -> None:
        self.rules = Pass(admission, attempt, has_rival=delivery > 0)
        logging.getLogger("asyncio").addFilter(_is_no_suspension)  # which adds it once
        self._patience_s = min(BRANCH_SECONDS, limit_s / 4)
        self.stop: Stop | None = None
        self.is_over = False
        """Whether the body has ended. Branches that it has left behind begin no step."""
        self.decided: list[BaseException] = []
        """The exceptions that later passes would raise again."""
        self._raised: dict[str, BaseException] = {}
        """The exceptions of the steps' functions."""
        self._failed: set[asyncio.Task[Any]] = set()
        """The branches in which they were raised."""
        self._ending: list[BaseException] = []
        self._id = admission.delivery.call.id
        self._session = session
        self._is_cancelled = is_cancelled
        self._lock: asyncio.Lock | None = None
        self._active = self._begun = 0
        self._idle: asyncio.Event | None = None
        self._suspending: asyncio.Lock | None = None
        self._spread: set[str] = set()

    def end(self, stop: Stop) -> NoReturn:
        """End the pass. The first reason counts, unless that is only a pause."""
        if self.stop is None or self.stop.pause is not None:
            self.stop = stop
        raise Suspended

    def check(self) -> None:
        """Raise Suspended if no further step may begin."""
        if self.stop is not None or self.is_over:
            raise Suspended
        if self._is_cancelled():
            self.end(Stop("snooze"))

    def begin(self, name: str, kind: Kind) -> Entry | None:
        self.check()
        try:
            return self.rules.begin(name, kind)
        except InvalidArguments as error:
            self.end(Stop("unfit", error))
        except InvalidRequest as error:
            self.end(Stop("fail", error))

    def suspend(self) -> NoReturn:
        self.check()
        self.end(Stop("snooze", pause=self.rules.pause(self.now_ms())))

    def now_ms(self) -> int:
        """Return the time by which waits go."""
        return self._session.now_ms() + self.rules.skew_ms

    def note_failure(self, entry: Entry, error: BaseException) -> None:
        import asyncio  # noqa: PLC0415 - as below

        self.rules.failures[entry.name], self._raised[entry.name] = entry, error
        with suppress(RuntimeError):  # there is no event loop
            self._failed.update(filter(None, [asyncio.current_task()]))

    def bind(self, job: object, names: list[str]) -> None:
        """Make these failures final, except those that have ended the body or that it has not got yet."""
        if not names:
            return
        from millpond.tasks._steps.branches import unseen_errors  # noqa: PLC0415 - it loads asyncio

        errors, uncaught = self._ending[:], set[int]()
        with suppress(RuntimeError):  # as above
            errors += unseen_errors(job, self._failed)
        while errors:
            for error in leaves_of(errors.pop()):
                if id(error) not in uncaught and error.__cause__ is not None:
                    errors.append(error.__cause__)
                uncaught.add(id(error))
        self.rules.bind([it for it in names if id(leaves_of(self._raised[it])[0]) not in uncaught])

    def leave(self, error: BaseException | None) -> None:
        """Note that the body has ended. If a step's failure has ended it, no waiting branch hides that."""
        self.is_over, self._ending = True, [] if error is None else [error]
        if self.stop is not None and self.stop.pause is not None and error is not None:
            failures = {id(it) for each in (*self._raised.values(), *self.decided) for it in leaves_of(each)}
            if any(id(it) in failures for it in leaves_of(error)):
                self.stop = None

    def is_decided(self, error: BaseException) -> bool:
        """Whether another attempt would end with this exception too."""
        decided = {id(it) for each in self.decided for it in leaves_of(each)}
        return all(id(it) in decided for it in leaves_of(error))

    @property
    def _is_writing(self) -> bool:
        """Whether the pass may still store something."""
        return self.stop is None or self.stop.pause is not None

    def end_pass(self) -> bool:
        """Note that no step runs any more. Returns whether what is not stored needs a command of its own."""
        self.rules.end_failures()
        is_snoozing = self.stop is None and any(isinstance(it, Snooze) for it in self._ending)
        return self._is_writing and (self.rules.is_rest_large or (is_snoozing and bool(self.rules.pending)))

    async def finish(self, jobs: Jobs) -> None:
        await self.rules.flush(jobs)

    def rest(self) -> tuple[Entry, ...]:
        """Return the entries that travel with the end of the pass."""
        return tuple(self.rules.pending) if self._is_writing and not self.rules.is_rest_large else ()

    def hides_ending(self) -> bool:
        """Whether the pass is only suspended. If its steps have failed the job, raise that for the hooks."""
        if self.stop is not None and self.stop.error is not None and self.stop.kind != "unfit":
            raise self.stop.error from None
        return self.stop is not None

    # --- the backend ------------------------------------------------------------------------------------

    def call(self, work: Callable[[Jobs], Awaitable[T]]) -> T:
        """Run a rule. No error of the backend reaches the body, which would take it for its step's."""
        try:
            return self._session.call(self._patiently(work))
        except (Overtaken, MillpondError) as error:
            self.end(_stop_for(error))

    async def acall(self, work: Callable[[Jobs], Awaitable[T]]) -> T:
        try:
            return await self._session.acall(self._patiently(work))
        except (Overtaken, MillpondError) as error:
            self.end(_stop_for(error))

    def _patiently(self, work: Callable[[Jobs], Awaitable[T]]) -> Work[T]:
        async def patiently(jobs: Jobs) -> T:
            import asyncio  # noqa: PLC0415 - a program that only enqueues does not load it

            self._lock = self._lock or asyncio.Lock()
            until_ms = jobs.port.now_ms() + OUTAGE_MS
            while True:
                try:
                    async with self._lock:
                        if self.stop is not None and self.stop.seconds:  # another branch has given up
                            raise Overtaken
                        return await work(jobs)
                except MillpondError as error:
                    if not error.retriable or self._is_cancelled() or jobs.port.now_ms() >= until_ms:
                        raise
                await asyncio.sleep(AGAIN_SECONDS)

        return patiently

    # --- branches of a coroutine ------------------------------------------------------------------------

    def __enter__(self) -> None:
        """Count a call as under way."""
        self._active, self._begun = self._active + 1, self._begun + 1

    def __exit__(self, *_: object) -> None:
        self._active -= 1
        if not self._active and self._idle is not None:
            self._idle.set()
            self._idle = None

    async def let_failures_spread(self) -> None:
        """Let the failure of another branch end the body, before this one is taken to go on from it."""
        import asyncio  # noqa: PLC0415 - as above

        if new := self.rules.failures.keys() - self._spread:
            for _ in range(IDLE_TURNS):
                await asyncio.sleep(0)
            self._spread |= new

    async def suspend_when_idle(self, job: object) -> NoReturn:
        """End the pass when no other branch gets on. It may be the one that asks for this one's signal."""
        import asyncio  # noqa: PLC0415 - as above

        from millpond.tasks._steps.branches import busy_branches  # noqa: PLC0415 - it loads asyncio

        now, patience_s = asyncio.get_running_loop().time, self._patience_s
        self._suspending = self._suspending or asyncio.Lock()
        async with self._suspending:  # one branch looks for all
            await self._show_waits_if_busy()
            begun, until = -1, 0.0
            while self.stop is None and not self.is_over:
                await self.until_idle()
                if begun != self._begun:
                    begun, until = self._begun, now() + patience_s
                busy = await busy_branches(job)
                if begun != self._begun:
                    continue
                signal = next((it.name for it in self.rules.waits.values() if it.kind == "signal"), None)
                if self.is_over or (branch := busy.beside_turns if signal is None else busy.branch) is None:
                    break
                if now() >= until and signal is None:  # another pass is sure to come
                    _log.warning("job %s cuts off a branch that is busy outside steps: %s", self._id, branch)
                    break
                if now() >= until and signal is not None and busy.beside_turns is None:
                    # It may wait for a branch that waits, and else has its turn in a later pass.
                    self.rules.look_again(signal, self.now_ms())
                    break
                if now() >= until:
                    reason = (
                        f"the job cannot wait for the signal {signal!r}: its branch {branch} is still busy "
                        f"outside steps after {patience_s:g} s. Put that work into a step, or cancel the "
                        "branch before waiting"
                    )
                    self.end(Stop("error", InvalidRequest(reason=reason)))
                await asyncio.sleep(POLL_SECONDS)
            self.suspend()

    async def _show_waits_if_busy(self) -> None:
        """Store the starts of waits now, if another branch's step puts off the end of the pass."""
        import asyncio  # noqa: PLC0415 - as above

        for _ in range(IDLE_TURNS):
            await asyncio.sleep(0)
        if self._active and self.rules.pending and self.stop is None:
            await self.acall(self.rules.flush)

    async def until_idle(self, turns: int = IDLE_TURNS) -> None:
        """Wait until the other branches have finished their steps, and have begun no more."""
        import asyncio  # noqa: PLC0415 - as above

        while True:
            while self._active:
                self._idle = self._idle or asyncio.Event()
                await self._idle.wait()
            begun = self._begun
            for _ in range(turns):
                await asyncio.sleep(0)
            if self._begun == begun:
                return


def _stop_for(error: Exception) -> Stop:
    if isinstance(error, MillpondError) and not error.retriable:
        return Stop("fail" if isinstance(error, InvalidRequest) else "error", error)
    return Stop("snooze", seconds=0.001 if isinstance(error, Overtaken) else AGAIN_SECONDS)
