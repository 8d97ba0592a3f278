"""What callers do with jobs: enqueue, inspect, cancel, retry, signal, and send messages.

A plain job is only a message until it ends. Every other change is one command to the job's owner, which
decides it. A caller that dies therefore leaves nothing half done (rule J1).

`tasks.backends.thread`, `tasks.admin` and `testing.tasks` make the `Jobs` behind the public API. Workers use
the same class, in `attempts` and `children`.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Container, Mapping, Sequence
from contextlib import suppress
from itertools import pairwise
from typing import Final, NamedTuple

from msgspec import Raw
from msgspec.structs import replace

from millpond._jobs.backend_types import Found, Outgoing
from millpond._jobs.call import NULL, TaskCall, check_name, encode, is_id
from millpond._jobs.history import Entry
from millpond._jobs.identity import id_conflict, id_reused, is_of_other_task, mismatch_of
from millpond._jobs.owner.commands import (
    Accepted,
    Answer,
    Cancel,
    Delivered,
    Described,
    Drop,
    Enqueue,
    Message,
    Report,
    Retry,
    Signal,
    Signalled,
    Unconverted,
    Unknown,
    Withdrawn,
    sighting_of,
)
from millpond._jobs.ownership import Request, Watcher, trace_fields
from millpond._jobs.sizes import VALUE_BYTES_MAX, too_large
from millpond._jobs.status import JobInfo, State, Status, View, concluded, remembered_ms, stamp_of
from millpond.tasks._rules import describing
from millpond.tasks._rules.originals import original_of
from millpond.tasks._rules.owner_client import TOGETHER, ask, ask_all, ask_each, call_in, read_status
from millpond.tasks._rules.port import ROUNDS_MAX, Port, earlier_now_ms, too_many_conflicts
from millpond.tasks._unowned_format.histories import import_history
from millpond.tasks._unowned_format.notes import found_by_legacy
from millpond.wire.errors import (
    ClusterReadOnly,
    Forbidden,
    InvalidRequest,
    MillpondError,
    QueueFull,
    TooManyKeys,
    UnknownJob,
    UnsupportedFormat,
)

_GENERATED: Final = re.compile(r"[12][0-9a-f]{31}")
"""The ids that are made for jobs begin with the time in ns, whose first digit is one of these until 2079."""


class Enqueued(NamedTuple):
    """The job that `TaskAdmin.enqueue` created or matched."""

    id: str
    is_new: bool
    """`False` if `id=`, `unique=` or `debounce=` matched an existing job."""


def _after(earlier: Enqueue, command: Enqueue) -> Enqueue:
    return replace(command, request=replace(command.request, after=(earlier.job, earlier.request.id)))


class Jobs:
    """The jobs of one app. The object has no state of its own.

    `is_worker`: the jobs that it enqueues continue accepted work, so a full queue takes them. `on_skip` is
    told once of each periodic run that is skipped.
    """

    def __init__(
        self, port: Port, *, is_worker: bool = False, on_skip: Callable[[TaskCall], object] = bool
    ) -> None:
        self.port = port
        self.on_skip = on_skip
        self._is_worker = is_worker

    async def read(self, job: str) -> Status | None:
        """Return a job's stored status, without asking its queue."""
        return await read_status(self.port, job)

    # --- enqueueing -------------------------------------------------------------------------------------

    async def send(self, calls: Sequence[TaskCall]) -> None:
        """Send messages that no owner knows of."""
        now_ms = self.port.now_ms()
        if self._is_worker:
            calls = [replace(call, is_follow_up=True) for call in calls]
        messages = [
            Outgoing(
                call.lane, call.message_key, encode(call), call.priority, max(0, (call.due_ms or 0) - now_ms)
            )
            for call in calls
        ]
        try:
            await self.port.append(messages)
        except QueueFull:
            if not self._is_worker:
                raise
            # The messages that fill the queue may be waiting for this one. A full queue takes scheduled ones.
            await self.port.append([message._replace(delay_ms=1) for message in messages])

    def request(self, **options: object) -> Request:
        """Return a new request of this caller. `options` are further fields of `Request`."""
        port = self.port
        request = Request(
            port.new_id(), port.now_ms(), passes_depth=self._is_worker, **trace_fields(port.trace())
        )
        return replace(request, **options)

    async def enqueue(
        self,
        call: TaskCall,
        *,
        is_named: bool,
        is_stored: bool = False,
        skips_overlap: bool = False,
        keeps_existing: bool = False,
    ) -> Enqueued:
        """Enqueue a job, and return the job that stands for the call.

        - `is_named`: the caller has chosen the id, so an earlier job may have it.
        - `is_stored`: the same call may come twice, and after later calls.
        - `skips_overlap`: make no job if another job had the unique key when this call was due.
        - `keeps_existing`: return the job with the chosen id even if it will not do the call's work.
        """
        may_be_known = is_named or is_stored
        if not (may_be_known or call.needs_owner):  # a plain job needs no owner
            await self.send([call])
            return Enqueued(call.id, is_new=True)
        request = self.request(is_named=is_named, is_stored=is_stored, skips_overlap=skips_overlap)
        (enqueued,) = await self.enqueue_owned([Enqueue(call.id, call, request)], [call.id] * keeps_existing)
        return enqueued

    async def enqueue_many(
        self,
        calls: Sequence[TaskCall],
        *,
        is_stored: bool = False,
        named: Container[str] = (),
        kept: Container[str] = (),
        noted_ms: int = 0,
    ) -> list[Enqueued]:
        """Enqueue jobs, in several requests that are not atomic. `named` has the ids that callers have
        chosen, and `kept` those with `keep_existing`. `noted_ms`: how long to remember which other job stands
        for a call.
        """

        def command_for(call: TaskCall, shared: Request, at: int) -> Enqueue:
            member = call.member
            watcher = None
            if member is not None and member.is_watched:
                watcher = Watcher(member.batch, member)
            request = replace(shared, id=f"{shared.id}-{at}", is_named=call.id in named, watcher=watcher)
            return Enqueue(call.id, call, request)

        enqueued: list[Enqueued] = []
        for start in range(0, len(calls), TOGETHER):
            part = calls[start : start + TOGETHER]
            needs_owners = any(call.needs_owner or call.member or call.id in named for call in part)
            if is_stored or needs_owners:
                shared = self.request(is_stored=is_stored or noted_ms > 0, noted_ms=noted_ms)
                commands = [command_for(call, shared, at) for at, call in enumerate(part)]
                enqueued += await self.enqueue_owned(commands, kept)
            else:
                await self.send(part)
                enqueued += [Enqueued(call.id, is_new=True) for call in part]
        return enqueued

    async def enqueue_owned(self, commands: Sequence[Enqueue], kept: Container[str] = ()) -> list[Enqueued]:
        """Enqueue jobs through their owners. Raises InvalidRequest if a chosen id that is not among the
        `kept` ones has a job for other work (rule J17).

        No command is sent for a call whose job its owner cannot know: a job that a legacy SDK has found for
        the same call, or a plain job that has the chosen id.
        """
        known_jobs = await found_by_legacy(self.port, commands)  # by the position of their command
        commands = list(commands)
        mismatches: dict[int, str] = {}
        for at, command in enumerate(commands):
            if at not in known_jobs:
                if (plain := await self._plain_job_with_id(command)) is not None:
                    mismatches[at] = mismatch_of(plain, command.call)
                    known_jobs[at] = command.job
            elif command.request.watcher is not None:
                # The owner has to note which job stands for this member, so the command is sent after all.
                commands[at] = replace(command, request=replace(command.request, found=known_jobs.pop(at)))

        to_send = [command for at, command in enumerate(commands) if at not in known_jobs]
        answers = iter(await self._ask_in_order(to_send))
        enqueued = []
        for at, command in enumerate(commands):
            answer: Answer
            if at in known_jobs:
                answer = Accepted(known_jobs[at], mismatch=mismatches.get(at, ""))
            else:
                answer = next(answers)
            assert isinstance(answer, Accepted), "any other answer is a refusal"
            if answer.mismatch and command.job not in kept:
                raise id_reused(f"job {command.job!r}", answer.mismatch)
            enqueued.append(Enqueued(answer.job, answer.is_new))
        return enqueued

    async def _ask_in_order(self, commands: Sequence[Enqueue]) -> list[Answer]:
        """As `ask_all`. Owners decide the commands of one request in any order, so each job names the
        previous one with its order value. A job that its owner cannot place behind that one is sent again,
        in a request with fewer jobs of each value (rule J21).
        """
        jobs_max = TOGETHER
        answers: dict[int, Answer] = {}
        unanswered: dict[str | int, list[int]] = {}  # by order value; a job without one is alone
        for at, command in enumerate(commands):
            unanswered.setdefault(command.call.order or at, []).append(at)
        while unanswered:
            sent: dict[int, Enqueue] = {}
            for positions in unanswered.values():
                sent[positions[0]] = commands[positions[0]]
                for before, at in pairwise(positions[:jobs_max]):
                    sent[at] = _after(commands[before], commands[at])
            received = zip(sent, await ask_all(self.port, list(sent.values())), strict=True)
            answers |= {at: answer for at, answer in received if not isinstance(answer, Unknown)}
            if not answers.keys() >= sent.keys():
                jobs_max = max(1, jobs_max // 4)
            rests = {name: [at for at in it if at not in answers] for name, it in unanswered.items()}
            unanswered = {name: rest for name, rest in rests.items() if rest}
        return [answers[at] for at in range(len(commands))]

    async def _plain_job_with_id(self, command: Enqueue) -> Status | None:
        """Return the plain job with a chosen id, which its owner does not know yet. Raises InvalidRequest."""
        call = command.call
        # A plain job has a generated id, so no other id is worth a search of the queues.
        may_be_generated = command.request.is_named and _GENERATED.fullmatch(call.id)
        if not may_be_generated or await self.read(call.id):
            return None
        try:
            view = await self.inspect(call.id)
        except (UnknownJob, Forbidden):
            return None
        if is_of_other_task(view.status.call, call):
            raise id_conflict(view.status.call, call)
        if call.is_debounced and view.status.is_plain:
            raise InvalidRequest(
                reason=f"debounce= cannot replace job {call.id}, which was enqueued without id="
            )
        return None if call.is_debounced else view.status

    # --- inspecting -------------------------------------------------------------------------------------

    async def inspect(self, job: str, lane: str | None = None) -> View:
        """Return a job as it is now, or the one that stands for a stored call with this id. `lane`: where its
        message is, if that is known. Raises UnknownJob.
        """
        if not is_id(job):
            raise UnknownJob(id=job)
        try:
            return await self._inspect(job, lane)
        except UnknownJob:
            if (original := await original_of(self.port, job)) is None:
                raise
        return await self._inspect(original, None)

    async def _inspect(self, job: str, lane: str | None) -> View:
        for _ in range(ROUNDS_MAX):
            status = await self.read(job)
            if status is None:
                view = await self._find_in_queues(job, lane)
            elif status.is_forgotten(earlier_now_ms(self.port)):
                raise UnknownJob(id=job)
            elif status.has_message and status.depends_on_message:
                found = await self.port.find(status.call.lane, status.call.message_key)
                view = await self._joined(status, found, is_stored=True)
            else:
                view = View(status)
            if view is not None:
                return view
        raise too_many_conflicts()

    async def _find_in_queues(self, job: str, lane: str | None) -> View | None:
        """Search the queues for a job that had no status. Returns None if the job has got a
        status meanwhile.
        """
        now_ms = self.port.now_ms()
        if lane is None:
            lanes = await self.port.lanes()
        else:
            lanes = [lane]
        for found in await self.port.together([self.port.find(name, job) for name in lanes]):
            if found is None:
                continue
            call = call_in(found)
            if call is None or call.id != job:
                continue
            if call.token:  # such a message counts only if a status names it
                continue
            # A settled message without a status has expired, unless the status of its end is gone already.
            if found.place != "settled" or now_ms < remembered_ms(call):
                return await self._joined(Status(call), found, is_stored=False)
        if await self.read(job) is None:
            raise UnknownJob(id=job)
        return None

    async def _joined(self, status: Status, found: Found | None, *, is_stored: bool) -> View | None:
        """Join a status with the place of its message, and tell the owner if the two disagree (rule J7).

        Returns None if the status has changed meanwhile, so that the caller has to read both again. Unless it
        `is_stored`, the status was made from the message.
        """
        job = status.call.id
        stamp = status.stamp if is_stored else ""
        # `expected` is what the job will be once the owner has got the report.
        if status.phase == "failed":
            if found is None or found.place in ("dead", "settled"):
                # A redriven job may have run to its end since its status was read.
                return await self._unless_changed(View(status), job, stamp)
            expected = View(replace(status, phase="open"), found)  # its dead letter was redriven
        else:
            final = concluded(status, found, self.port.now_ms())
            if final is None:
                return View(status, found)
            expected = View(final)
            is_lost = found is None and status.has_owned_message
            if is_lost and status.phase == "open":  # the owner produces the message again
                expected = View(status, Found("ready", b""))

        plain_call = None if is_stored else status.call
        try:
            await ask(self.port, Report(job, stamp, sighting_of(found), plain_call))
        except InvalidRequest:
            if status.phase != "failed":
                raise
            return View(status)  # another job has the unique key, so the redrive will be rejected
        except (ClusterReadOnly, Forbidden, TooManyKeys, UnsupportedFormat):
            pass  # the owner cannot be told, or cannot store the change, but the view is right
        return await self._unless_changed(expected, job, stamp)

    async def _unless_changed(self, view: View, job: str, stamp: str) -> View | None:
        """Return a view if the job's status still has this stamp, and otherwise None."""
        if stamp_of(await self.read(job)) != stamp:
            return None
        return view

    async def info(self, job: str, lane: str | None = None, *, all_results: bool = False) -> JobInfo:
        """Describe one job, and say why it waits if it does."""
        view = await self.inspect(job, lane)
        return await describing.in_full(self.port, view, self.inspect, all_results=all_results)

    def _unfinished_unless_stored(self, sent: TaskCall | None) -> TaskCall | None:
        """Return `sent`, a call that this process has sent, if the owner may take it for an unfinished job
        when it has no status. That holds only while the status of an ended job would still be stored.
        """
        if sent is None or self.port.now_ms() >= remembered_ms(sent):
            return None
        return sent

    async def _ask_about(self, command: Cancel | Signal | Message, lane: str | None) -> Answer:
        """Send a command about one job. If the owner lacks the job's message, or the steps that a legacy
        SDK has stored, get those for the owner and send the command again. Raises UnknownJob.
        """
        if not is_id(command.job):
            raise UnknownJob(id=command.job)
        answer = await ask(self.port, command)
        if isinstance(answer, Unknown):
            call = (await self.inspect(command.job, lane)).status.call
            command = replace(command, job=call.id, call=None if call.token else call)
            if isinstance(command, Signal):  # as in `signal`
                await import_history(self.port, call, is_last=False)
            answer = await ask(self.port, command)
        if isinstance(answer, Unconverted):
            status = await self.read(command.job)
            if status is not None:
                await import_history(self.port, status.call, is_last=False)
                answer = await ask(self.port, replace(command, has_imported=True))
        if isinstance(answer, Unknown | Unconverted):
            raise UnknownJob(id=command.job)
        return answer

    # --- cancelling -------------------------------------------------------------------------------------

    async def cancel(
        self, job: str, lane: str | None = None, *, sent: TaskCall | None = None, force: bool = False
    ) -> State:
        """Cancel a job, and return its state. `sent`: the job's message, if this process has sent it."""
        if sent is not None and sent.expires_ms is not None:
            sent = None  # the job may have expired in its queue, so the queue has to be asked
        command = Cancel(job, self._unfinished_unless_stored(sent), force=force)
        answer = await self._ask_about(command, lane)
        assert isinstance(answer, Described), "the job is known"
        if answer.status.phase == "failed" and not (await self.inspect(job, lane)).status.is_final:
            answer = await self._ask_about(command, lane)  # its dead letter was redriven
            assert isinstance(answer, Described), "the job is known"
        status = answer.status
        if not status.is_final:
            return (await self.inspect(job, status.call.lane)).state
        has_scheduled_message = status.call.due_ms is not None and status.is_plain
        if status.phase == "cancelled" and has_scheduled_message:
            with suppress(MillpondError):  # a worker drops the message otherwise
                await self.port.unschedule(status.call.lane, job)
        return View(status).state

    async def cancel_many(
        self, calls: Sequence[TaskCall], withdraw: Callable[[list[str]], Awaitable[Mapping[str, bool]]]
    ) -> set[str]:
        """Cancel many jobs at once, whose messages were just seen waiting. Returns the ids of the jobs that
        are cancelled. The others need `cancel`.

        `withdraw` takes back the messages that it can, and returns by key whether each may have run.
        """
        commands = []
        for call in calls:
            plain_call = None if call.token else call  # the owner may have no record of a plain job
            commands.append(Cancel(call.id, plain_call, withdraws=True))
        statuses = []
        for call, answer in zip(calls, await ask_all(self.port, commands), strict=True):
            if not isinstance(answer, Described) or answer.status.call.token != call.token:
                continue  # the message that was seen does not count
            if answer.status.phase == "cancelled" or answer.status.is_being_withdrawn:
                statuses.append(answer.status)

        withdrawn = await withdraw([status.call.message_key for status in statuses])
        reports = []
        for status in statuses:
            key = status.call.message_key
            if key in withdrawn and not status.is_final:
                reports.append(Withdrawn(status.call.id, key, withdrawn[key]))
        answers = await ask_each(self.port, reports)
        statuses += [answer.status for answer in answers if isinstance(answer, Described)]
        return {status.call.id for status in statuses if status.phase == "cancelled"}

    async def unschedule(self, call: TaskCall) -> bool:
        """Cancel a job's scheduled message, and return whether it was still scheduled. A message that another
        principal has scheduled stays, and a worker drops it.
        """
        try:
            return await self.port.unschedule(call.lane, call.message_key)
        except Forbidden:
            found = await self.port.find(call.lane, call.message_key)
            return found is not None and found.place == "scheduled"

    # --- retrying and signalling ------------------------------------------------------------------------

    async def retry(self, job: str, lane: str | None = None, *, step: str | None = None) -> View:
        """Run a failed, cancelled or expired job again, or end a retry delay or a snooze. With a `step`, the
        outcomes of that step and of all later ones are dropped first. Raises InvalidRequest.
        """
        view = await self.inspect(job, lane)
        job = view.status.call.id
        drop = None
        if step is not None:
            drop = await self._drop_of(view, step)
        if not view.status.is_final and (view.status.is_undoing or view.status.is_cancel_requested):
            raise InvalidRequest(
                reason=f"job {job} is still being cancelled; wait for its end, or skip its clean-up with"
                " cancel(force=True) (--force), and then retry it"
            )
        if view.status.is_final or view.status.is_snoozing:
            if isinstance(await ask(self.port, Retry(job, self.request(), drop)), Unknown):
                raise UnknownJob(id=job)
        elif view.is_delayed_in_queue:
            await self.port.retry_now(view.status.call.lane, view.status.call.message_key)
        else:
            return view
        return await self.inspect(job, view.status.call.lane)

    async def retry_or_explain(self, job: str, *, step: str | None = None) -> tuple[State, str]:
        """As `retry`, for an operator. Returns the job's state, and why it cannot start yet, if so. Raises
        InvalidRequest for a job that is waiting for something that a retry does not end.
        """
        view = await self.inspect(job)
        status = view.status
        ticket = None if status.is_final or status.owned is None else status.owned.ticket
        is_paused = ticket is not None and ticket.is_paused and view.state != "running"
        if is_paused or (view.state == "scheduled" and not (view.is_delayed_in_queue or status.is_snoozing)):
            why = (await describing.in_full(self.port, view, self.inspect)).why
            raise InvalidRequest(reason=f"job {job} was not retried, since that cannot end its wait. {why}")
        info = await describing.in_full(self.port, await self.retry(job, step=step), self.inspect)
        return info.state, info.why if info.waits_for in ("order", "resume") else ""

    async def _drop_of(self, view: View, step: str) -> Drop:
        """Return what the owner needs to drop a step and all later ones. Raises InvalidRequest."""
        call = view.status.call
        if view.state not in ("failed", "cancelled", "expired"):
            reason = f"job {call.id} is {view.state}; only a failed, cancelled or expired one can be retried"
            raise InvalidRequest(reason=reason)
        history = await describing.whole_history(self.port, view.status, imports=True)
        if step not in (*history.steps, *history.signals, history.dropped):
            raise InvalidRequest(reason=f"job {call.id} has no step {step!r}")
        entry = Entry(step, "drop", self.port.now_ms(), index=history.generation)
        return Drop(entry, tuple(history.names_from(step)), history.chunks)

    async def signal(
        self,
        job: str,
        lane: str | None = None,
        *,
        name: str,
        value: bytes,
        shape: Raw = NULL,
        bytes_max: int = VALUE_BYTES_MAX,
        sent: TaskCall | None = None,
    ) -> bool:
        """Store a signal. Returns False if an earlier one with another value counts. Raises UnknownJob, and
        InvalidRequest if it is too late. `sent`: the job's message, if this process has sent it.
        """
        check_name("a signal's name", name)
        if len(value) > bytes_max:
            raise too_large(len(value), bytes_max)
        if sent is None and is_id(job) and (known := await self.read(job)) and known.owned is None:
            # A legacy worker may have stored this wait's timeout, although the status does not say so.
            await import_history(self.port, known.call, is_last=False)
        command = Signal(job, name, Raw(value), self._unfinished_unless_stored(sent), shape=shape)
        answer = await self._ask_about(command, lane)
        assert isinstance(answer, Signalled), "any other answer is a refusal"
        return answer.counts

    async def send_message(
        self,
        job: str,
        lane: str | None = None,
        *,
        channel: str,
        value: bytes,
        shape: Raw = NULL,
        bytes_max: int = VALUE_BYTES_MAX,
        request: str,
        idempotency_key: str | None = None,
        keeps_existing: bool = False,
        sent: TaskCall | None = None,
    ) -> bool:
        """Add a message to a channel. Returns False if an earlier call had its idempotency key. Raises
        UnknownJob, and InvalidRequest. `request`: a new id, which stays the same if the call is repeated.
        """
        check_name("a channel's name", channel)
        if idempotency_key is not None:
            check_name("an idempotency key", idempotency_key)
        if len(value) > bytes_max:
            raise too_large(len(value), bytes_max)
        call = self._unfinished_unless_stored(sent)
        command = Message(
            job, channel, Raw(value), request, idempotency_key or "", call, shape, keeps_existing
        )
        answer = await self._ask_about(command, lane)
        assert isinstance(answer, Delivered), "any other answer is a refusal"
        return answer.is_new
