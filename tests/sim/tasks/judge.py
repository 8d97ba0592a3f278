"""The invariants. The judge sees each write of a key, each body, and what callers were told."""

from __future__ import annotations

from collections import Counter, defaultdict
from contextlib import contextmanager, suppress

from msgspec import json

from millpond._jobs.status import JOB, decode_status
from millpond.errors import InvalidArguments, UnknownJob, UnknownTask
from millpond.tasks._rules.deploys import GONE_MS
from millpond.tasks._rules.jobs import Jobs
from millpond.tasks._rules.listing import count_jobs, list_jobs
from millpond.tasks._rules.releases import declared_task
from millpond.tasks._rules.schedules import list_schedules
from millpond.tasks._rules.schemas import check_types
from millpond.tasks._rules.ticks import RECENT_MS
from tests.sim.tasks.programs import EVERY, LIMIT, NOTES
from tests.sim.tasks.world import Process, Sleep

ENDS = "every job ends"
ONE_END = "a job has one final state"
LIMITS = "limits hold"
UNIQUE = "uniqueness holds"
THEN = "then is enqueued once"
RUNS = "no planned run is missed"
TURNS = "the runs of a schedule take turns"
REMOVED = "a removed schedule stops"
REUSED = "an id that is reused with other arguments is rejected"
IDS = "an id is rejected exactly if it belongs to another task"
EDITS = "the last edit runs last"
TYPES = "callers may send the types of a release that has just declared"
ONE_ATTEMPT = "a job without retries has one attempt"
NOT_LOST = "a job without retries is lost only after a worker has taken it up"

LISTS = "lists and counts have each job in the state that a look at it gives"


class Broken(Exception):
    """Its arguments are the invariant, and what was seen."""


def require(holds, invariant, *seen):
    if not holds:
        raise Broken(invariant, *seen)


class Judge:
    def __init__(self, world):
        self.ever_cancelled = set()
        self._world, world.watch = world, self._written
        self.statuses = {}
        self.told, self.records, self.batches = [], [], {}
        self.retried, self.cancelled = set(), set()
        self.unguarded = set()
        """The batches of earlier callers, whose continuations may wait for ever."""
        self.is_purged = False
        self.has_had_earlier = False
        self._first_holders, self._first_attempts = {}, {}
        """For each message of a job without retries: who first stored its start, and who first ran it."""
        self._ends, self._tokens = defaultdict(set), defaultdict(set)
        self._bodies, self._ran, self._unfenced = [], set(), set()
        self._edits = defaultdict(list)
        self._continued = {}
        """For each continuation that has run: the final states that all jobs had had by then."""
        self._declared_ms, self._schedules = defaultdict(list), {}

    def _written(self, key, value):
        if key.startswith("schedule:"):
            schedule, name, now_ms = (
                json.decode(value),
                key.removeprefix("schedule:"),
                self._world.clock.now_ms,
            )
            if schedule is None or schedule.get("is_paused"):
                self._schedules[name] = None if schedule is None else []
            else:
                self._schedules[name] = [*(self._schedules.get(name) or ()), (now_ms, schedule["when"][1])]
        if not key.startswith(JOB):
            return
        if value is None:  # another job stands for its call
            self.statuses.pop(key.removeprefix(JOB), None)
            return
        new = decode_status(value)
        job, old = new.call.id, self.statuses.get(new.call.id)
        if old is not None and old.is_tentative:  # the order of jobs is that in which they were accepted
            del self.statuses[job]
        self.statuses[job] = new
        is_same_end = old is not None and (old.phase, old.finished_ms) == (new.phase, new.finished_ms)
        if old is not None and old.is_final and not (is_same_end and new.owned is not None):
            is_retry = job in self.retried and old.phase != "done"
            is_revived = (old.phase, new.phase) == ("expired", "held") and new.call.task == "then"
            is_next_run = new.call.enqueued_ms != old.call.enqueued_ms or new.call.token != old.call.token
            is_another = is_next_run and (new.call.is_debounced or not new.call.keep_ms)
            invariant = THEN if new.call.task == "then" else ONE_END
            require(
                not new.is_final and (is_retry or is_revived or is_another),
                invariant,
                job,
                old.phase,
                new.phase,
            )
        if new.call.task == "once":
            self._check_loss(new)
        if new.is_final and not is_same_end:
            self._ends[job].add(new.phase)
            self._world.counts[new.phase] += 1
        if new.phase == "done" and new.call.keep_ms:
            require(job in self._ran, ENDS, job, "is done, and never ran")
        if new.phase == "expired" and new.call.task != "then":
            require(new.call.expires_ms or self.is_purged, ENDS, job, "was lost")
        if new.call.task == "then" and not (new.is_final or new.awaits_batch):
            self._continued.setdefault(job, {it: set(ends) for it, ends in self._ends.items()})
        if new.call.is_unique and _has_key(new):
            others = [
                it for it, each in self.statuses.items() if each.call.key == new.call.key and _has_key(each)
            ]
            require(others == [job], UNIQUE, others, "are unfinished")

    def _check_loss(self, status):
        message = status.call.id, status.call.token
        if status.holder is not None:
            self._first_holders.setdefault(message, status.holder)
        is_lost = status.phase == "failing" and status.errors[-1].type == "WorkerLost"
        if is_lost and not self.has_had_earlier:  # their workers store no starts
            require(self._first_holders.get(message) != status.holder, NOT_LOST, status.call.id)
            self._world.counts["lost jobs"] += 1

    def _check_attempt(self, call, lease):
        """A snooze repeats the attempt, and a redrive allows another. Unlike real ones, earlier workers here
        may not have declared.
        """
        first = self._first_attempts.setdefault((call.id, call.token, lease.redrives), lease.attempt)
        require(lease.attempt == first or call.message_key in self._unfenced, ONE_ATTEMPT, call.id)
        self._world.counts["jobs spared"] += first > 1

    def leased(self, lease):
        if lease.process.is_earlier:  # such a worker ends a job also after it has lost its lease
            self._unfenced.add(lease.message.sent.key)

    @contextmanager
    def running(self, call, lease, before):
        """`before`: the job's status when the lease began."""
        self._ran.add(call.id)
        arguments = json.decode(call.arguments)
        if call.task == "once":
            self._check_attempt(call, lease)
        if lease.is_valid:
            self._check_start(call, arguments, before)
        self._bodies.append(body := (call, arguments.get("key"), lease))
        try:
            yield
        finally:
            self._bodies.remove(body)

    def _check_start(self, call, arguments, before):
        self._world.counts["bodies"] += 1
        if before is not None and before.call.token == call.token:
            require(
                before.phase not in ("done", "cancelled", "expired"), ONE_END, call.id, "runs after its end"
            )
        if not (call.is_debounced or call.id in self.retried):
            self._tokens[call.id].add(call.token)
            require(
                len(self._tokens[call.id] - self._world.lost_tokens) <= 1,
                THEN if call.task == "then" else ONE_END,
                call.id,
                "runs from two messages",
            )
        if schedule := getattr(call, "schedule", ""):  # earlier workers lack the field
            running = [getattr(it, "schedule", "") for it, _, lease in self._bodies if lease.is_valid]
            require(schedule not in running, TURNS, call.id)
        beside = [it for it, key, lease in self._bodies if lease.is_valid and key == arguments.get("key")]
        if call.task in ("limited", "renamed"):
            require(sum(it.task in ("limited", "renamed") for it in beside) < LIMIT, LIMITS, call.id)
        elif call.task in ("unique", "unique_index", "index"):
            for other in beside:
                is_excused = self._unfenced & {call.message_key, other.message_key}
                require(other.task != call.task or is_excused, UNIQUE, call.id, "runs beside", other.id)

    def check_id(self, call, *, is_rejected, keeps_existing):
        """For an id that several tasks use, and whose job is never replaced."""
        existing = self.statuses[call.id].call
        is_same = existing.task == call.task or {existing.task, call.task} == {"limited", "renamed"}
        if is_same and not keeps_existing:
            may_be_cancelled = call.id in self.ever_cancelled
            is_other_work = existing.arguments != call.arguments
            require(is_rejected == is_other_work or (is_rejected and may_be_cancelled), REUSED, call.id)
        elif is_same or not self.has_had_earlier:  # legacy SDKs drop the aliases
            require(is_rejected != is_same, IDS, call.id, existing.task, call.task)
        self._world.counts["rejected ids"] += is_rejected

    def begin_edit(self, task):
        self._edits[task].append([self._world.clock.now_ms, None])
        return len(self._edits[task]) - 1

    def end_edit(self, task, version):
        self._edits[task][version][1] = self._world.clock.now_ms

    def enqueued_batch(self, then, ids, *, collects):
        self.batches[then] = ids, collects

    async def declared(self, worker, began_ms):
        has_stalled = self._world.clock.now_ms - began_ms > GONE_MS / 2  # so its release may count as gone
        if "plain" in worker.app.tasks and not has_stalled:
            with suppress(UnknownTask):  # a worker of the earlier version lists only its own tasks
                await self._check_types(worker)
        for task in EVERY.keys() & worker.app.tasks.keys():
            if not worker.is_earlier:
                self._declared_ms[task].append(self._world.clock.now_ms)

    async def _check_types(self, worker):
        task = await declared_task(self._world.port, "plain")
        self._world.counts["lists with two schemas"] += len(task.schemas) == 2
        try:
            check_types(task, json.encode({"note": NOTES[worker.release]}))
        except InvalidArguments as error:
            raise Broken(TYPES, worker.name, str(error)) from None

    # --- at the end -------------------------------------------------------------------------------------

    async def check_schedules(self, periodic, until_ms):
        """`periodic`: the tasks that the last workers have."""
        port = self._world.port
        for task in periodic if not self.is_purged else ():
            declared = self._declared_ms[task]
            for due_ms in _runs(EVERY[task], declared[0], until_ms):
                # Of runs that no worker with the task has seen for minutes, only the latest is made up.
                is_seen = sum(due_ms < at_ms < due_ms + RECENT_MS - 30_000 for at_ms in declared) > 1
                is_owed = is_seen or (task in ("steady", "sweep") and not self._unfenced)
                require(f"{task}-{due_ms}" in self.statuses or not is_owed, RUNS, task, due_ms)
                self._world.counts["planned runs"] += is_owed
        active = {name: changes for name, changes in self._schedules.items() if changes}
        for name, changes in active.items() if not self.is_purged else ():
            runs = {*_runs(80, changes[0][0], until_ms), *_runs(changes[-1][1], changes[-1][0], until_ms)}
            for due_ms in runs:  # both of the possible intervals have a run every 80 s
                require(f"schedule-{name}-{due_ms}" in self.statuses, RUNS, name, due_ms)
        keys = sorted(key if key.startswith("periodic") else "schedule" for _, key in port._repeated)
        wanted = sorted([f"periodic-{task}" for task in periodic] + ["schedule"] * len(active))
        require(keys == wanted, REMOVED if len(keys) > len(wanted) else RUNS, keys)
        listed = [it.id for it in await list_schedules(port, prefix="", after=None, limit=9)]
        require(
            listed == sorted(it for it, each in self._schedules.items() if each is not None), RUNS, listed
        )

    async def check_jobs(self):
        for then, (ids, collects) in self.batches.items():  # before anybody looks, which could help
            if then in self.cancelled or (self.is_purged and then in self.unguarded):
                continue
            if then in self._continued:
                ends = [self._continued[then].get(it, ()) for it in ids or ()]
                require(
                    all("done" in it or (collects and it) for it in ends) or self.is_purged,
                    THEN,
                    then,
                    "ran early",
                )
            else:
                is_due = collects or (ids is not None and all("done" in self._ends[it] for it in ids))
                require(not is_due or then in self.unguarded, THEN, then, "is not enqueued")
        views = {}
        for job in dict.fromkeys([*self.told, *self.statuses]):
            try:
                view = await Jobs(Process(self._world, "judge")).inspect(job)
                status = view.status
                message = self._world.port.messages.get((status.call.lane, status.call.message_key))
                has_letter = message is not None and message.place == "dead"
                if status.call.keep_ms and (view.state != "failed" or has_letter):
                    views[job] = view
                require(status.is_final or status.awaits_batch, ENDS, job, status.phase)
            except UnknownJob:
                require(job in self.statuses or self.is_purged, ENDS, job, "is unknown")
        await self._check_lists(views)
        for task, edits in self._edits.items() if not self.is_purged else ():
            if acknowledged := [began_ms for began_ms, ended_ms in edits if ended_ms]:
                calls = [it.call for it in self.statuses.values() if it.call.task == task]
                require(calls, EDITS, task, "never ran")
                _, ended_ms = edits[version := json.decode(calls[-1].arguments)["version"]]
                require(ended_ms is None or ended_ms >= max(acknowledged), EDITS, task, version, edits)

    async def _check_lists(self, views):
        await Sleep(3000)  # a look may have ended a job that is kept for a second
        now_ms = self._world.clock.now_ms
        states = {job: view.state for job, view in views.items() if not view.status.is_forgotten(now_ms)}
        jobs, listed = Jobs(Process(self._world, "judge")), []
        while page := await list_jobs(
            jobs, (), None, None, limit=30, before=listed[-1].id if listed else None
        ):
            listed += page
        counts, _ = await count_jobs(jobs, (), None, None)
        require(Counter(counts) == Counter(it.state for it in listed), LISTS, counts)
        found = {it.id: it.state for it in listed if not it.task.startswith("millpond:")}
        require(found == states, LISTS, found.items() ^ states.items())

    def check_nothing_waits(self):
        for job, status in self.statuses.items():
            require(status.phase != "held" or job in self.unguarded, ENDS, job, "is held for ever")
        for (_, key), message in self._world.port.messages.items():
            require(message.place in ("dead", "settled"), ENDS, key, "never goes", message.sent.value)


def _has_key(status):
    return not status.is_final and (status.owned is None or status.owned.application is None)


def _runs(every, after_ms, until_ms):
    step = round(1000 * every)
    return range(
        ((after_ms + 1000) // step + 1) * step, until_ms, step
    )  # clocks differ by less than a second
