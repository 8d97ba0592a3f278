"""What the evidence file of a run has to show. It asks the product nothing."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Final

from tests.chaos.tasks.app import EVERY_SECONDS
from tests.chaos.tasks.caller import MEMBERS
from tests.chaos.tasks.evidence import Event

FINAL: Final = ("done", "failed", "cancelled", "expired")


class History:
    """The events of one job."""

    def __init__(self, events: list[Event]) -> None:
        self.id: str = events[0]["id"]
        self.events = events
        self.finals = [event for event in self.of("saw") if event["state"] in FINAL]
        self.state = self.finals[-1]["state"] if self.finals else None

    def of(self, what: str) -> list[Event]:
        return [event for event in self.events if event["what"] == what]

    def fact(self, name: str) -> object:
        return next((event[name] for event in self.events if name in event), None)

    @property
    def stored_end(self) -> Event | None:
        """The end of the run whose token is the job's result or error."""
        outcomes = {event.get("outcome") for event in self.finals}
        return next((event for event in self.of("ended") if event["token"] in outcomes), None)

    @property
    def unfinished_until(self) -> int:
        """The last event before which the job cannot have been final."""
        end = self.stored_end or next(iter(self.of("cancelling")), self.events[0])
        return end["at"]


class Judge:
    """Each method with a sentence for a name yields what contradicts it."""

    def __init__(self, events: Sequence[Event]) -> None:
        self._events = list(events)
        by_id = defaultdict(list)
        for event in events:
            if "id" in event:
                by_id[event["id"]].append(event)
        self.jobs = [History(its) for its in by_id.values()]
        self._called_at = {event["call"]: event["at"] for event in reversed(events) if "call" in event}
        self._started_at = {event["started"]: event["after"] for event in events if "started" in event}
        self._batches = {event["name"] for event in events if event["what"] == "batch"}

    def wrong(self) -> list[str]:
        checks = (
            self.each_job_has_one_final_state,
            self.each_done_job_has_its_result,
            self.a_unique_key_has_one_unfinished_job,
            self.a_fan_in_continues_once,
            self.a_job_cancelled_before_its_start_never_runs,
        )
        errors = [f"a caller got {event['text']}" for event in self._events if event["what"] == "error"]
        return [f"{check.__name__}: {fault}" for check in checks for fault in check()] + errors

    def not_run(self) -> list[str]:
        """The jobs and continuations that still have to run."""
        jobs = [job.id for job in self.jobs if not job.of("ended") and not job.of("cancelling")]
        return jobs + sorted(self._batches - {job.fact("continues") for job in self.jobs})

    def missed_runs(self) -> list[str]:
        """The runs from each deploy until its rollback that the dropped schedule lacks, and the other
        schedules if they have not run since. Those may merge runs while a broker fails over.
        """
        dues, missed = defaultdict(set), []
        for event in self._events:
            if event["what"] == "planned":
                dues[event["schedule"]].add(event["due"])
        for event in self._events:
            if event["what"] == "rolled back":
                times = range(round(event["since"]), round(event["until"]))
                missed += [
                    f"dropped at {at}" for at in times if not at % EVERY_SECONDS and at not in dues["dropped"]
                ]
                missed += [it for it in ("steady", "made") if max(dues[it], default=0) < event["until"]]
        return missed

    def counts(self) -> Counter[str]:
        """What has happened, to show that the checks had something to judge."""
        counts = Counter(f"jobs {job.state}" for job in self.jobs)
        counts["jobs cancelled before their start"] = sum(
            job.state == "cancelled" and not job.of("began") for job in self.jobs
        )
        counts["jobs that ended twice"] = sum(len(job.of("ended")) > 1 for job in self.jobs)
        counts["calls that found their key taken"] = sum(
            not each.get("is_new", True) for each in self._events
        )
        counts["planned runs"] = sum(event["what"] == "planned" for event in self._events)
        counts["fan-ins"] = len(self._batches)
        return counts

    def each_job_has_one_final_state(self) -> Iterator[str]:
        for job in self.jobs:
            planned = "failed" if job.fact("fails") else "done"
            if job.state != planned and not (job.state == "cancelled" and job.of("cancelling")):
                yield f"{job.id} is {job.state}, and not {planned}"
            for seen in job.of("saw"):
                is_late = job.finals and self._called_at[seen["call"]] > job.finals[0]["at"]
                if seen["state"] != job.state and (is_late or seen["state"] in (*FINAL, "unknown")):
                    yield f"{job.id} is {job.state}, but was {seen['state']} at {seen['at']}"

    def each_done_job_has_its_result(self) -> Iterator[str]:
        """A run that was under way may go on, so only a worker that started later proves a second run."""
        for job in self.jobs:
            if job.state not in ("done", "failed"):
                continue
            outcomes = {event["outcome"] for event in job.finals if "outcome" in event}
            if len(outcomes) != 1 or job.stored_end is None:
                yield f"{job.id} has {outcomes}, which is not what one of its runs returned"
            if any(self._started_at.get(run["group"], 0) > job.finals[0]["at"] for run in job.of("began")):
                yield f"{job.id} ran again after it was {job.state}"

    def a_unique_key_has_one_unfinished_job(self) -> Iterator[str]:
        by_key = defaultdict(list)
        for job in self.jobs:
            if key := job.fact("key"):
                by_key[key].append(job)
        for key, jobs in by_key.items():
            certain = [job for job in jobs if job.unfinished_until > job.events[0]["at"]]
            for earlier, later in pairwise(certain):
                if later.events[0]["at"] < earlier.unfinished_until:
                    yield f"{earlier.id} and {later.id} were both unfinished for {key}"
            for job in jobs:
                if sum(event["is_new"] for event in job.of("enqueued")) > 1:
                    yield f"{job.id} was new for two calls"
                calls_at = [self._called_at[event["call"]] for event in job.of("enqueued")]
                if job.finals and max(calls_at, default=0) > job.finals[0]["at"]:
                    yield f"{job.id} still held {key} after it was {job.state}"

    def a_fan_in_continues_once(self) -> Iterator[str]:
        """A batch whose caller was killed half-way need not continue."""
        members, continuations = defaultdict(list), defaultdict(list)
        for job in self.jobs:
            members[job.fact("member_of")].append(job)
            continuations[job.fact("continues")].append(job)
        for name in sorted(self._batches | continuations.keys() - {None}):
            if len(continuations[name]) != 1:
                yield f"{name} continued in {[job.id for job in continuations[name]]}"
                continue
            began_at = continuations[name][0].of("began")[0]["at"]
            ended = [job.fact("number") for job in members[name] if job.unfinished_until < began_at]
            if sorted(ended) != list(range(MEMBERS)):
                yield f"{name} continued after its members {ended}"

    def a_job_cancelled_before_its_start_never_runs(self) -> Iterator[str]:
        for job in self.jobs:
            if job.state == "cancelled" and (runs := job.of("began")):
                if runs[-1]["at"] > job.finals[0]["at"]:
                    yield f"{job.id} began after it was cancelled"
                if any(event.get("attempts") == 0 for event in job.finals):
                    yield f"{job.id} is said to have had no attempt, but it ran"
