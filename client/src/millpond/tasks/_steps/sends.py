"""Keeps a body from sending a job or a message again in each pass (rule J11).

A send outside steps that has no ID fails the job, once another pass would repeat it. One with an ID is noted
in the history when the pass ends, because a wait can outlast the other job's `keep`, and so the ID. A retry
from a step drops the notes that follow that step.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import TYPE_CHECKING, Final

from msgspec import Raw, json

from millpond._jobs.call import encode
from millpond._jobs.history import SENT, Entry, JobHistory, digest_of
from millpond.tasks._rules.jobs import Enqueued, Jobs
from millpond.wire.errors import InvalidRequest

if TYPE_CHECKING:
    from millpond.tasks.session import Work

_REASON_CHARACTERS_MAX: Final = 400
_NOTES_PER_ENTRY: Final = 250
"""So many fit a chunk even with the longest IDs and reasons."""


_Note = tuple[str, str, bool | None]
"""The digest of a send, then its job and `is_new`, or the reason for its rejection and None."""


class Once:
    """One send of a job or a message. Without arguments, it stands for a send that is not noted."""

    def __init__(
        self, earlier: Enqueued | None = None, digest: str = "", notes: list[_Note] | None = None
    ) -> None:
        self.earlier = earlier
        """The answer that an earlier pass has got. If there is one, the caller sends nothing."""
        self._digest = digest
        self._notes = notes

    def note(self, job: str, is_new: bool | None) -> None:
        """Note the answer. Call it only once the send has taken effect."""
        if self._notes is not None:
            self._notes.append((self._digest, job, is_new))

    async def send(self, work: Work[Enqueued], jobs: Jobs) -> Enqueued:
        """Run the work unless an earlier pass has, and note its answer or its rejection."""
        if self.earlier is not None:
            return self.earlier
        try:
            answer = await work(jobs)
        except InvalidRequest as error:
            self.note(error.reason[:_REASON_CHARACTERS_MAX], None)
            raise
        self.note(*answer)
        return answer


class Sends:
    """What one pass has sent outside steps."""

    def __init__(self) -> None:
        self.unnamed = ""
        """Describes the first send without an ID."""
        self.prepared: set[str] = set()
        """The IDs that this pass has generated for prepared jobs. Another pass would generate others."""
        self._counts = Counter[str]()
        self._earlier: dict[str, tuple[str, bool | None]] | None = None
        self._new = defaultdict[str, list[_Note]](list)

    def once(self, what: tuple[str, ...], history: JobHistory | None, turn: int) -> Once:
        """Begin the send that `what` identifies. `turn` is that of the body's latest outcome. Raises
        InvalidRequest if an earlier pass has got that.
        """
        if self._earlier is None:
            calls = [] if history is None else list(history.calls.items())
            stored = (value for name, values in calls if name.startswith(SENT) for value in values.values())
            self._earlier = {
                digest: (job, new) for value in stored for digest, job, new in json.decode(value)
            }
        key = digest_of(*what)
        self._counts[key] += 1  # a loop may debounce the same ID again
        digest = digest_of(key, self._counts[key])[:16]
        if digest not in self._earlier:
            return Once(None, digest, self._new[f"{SENT}{turn}"])
        job, is_new = self._earlier[digest]
        if is_new is None:
            raise InvalidRequest(reason=job)
        return Once(Enqueued(job, is_new))

    def entries(self, history: JobHistory) -> list[Entry]:
        """Return the entries that note the sends of this pass."""
        return [
            Entry(name, "calls", 0, value=Raw(encode(notes[at : at + _NOTES_PER_ENTRY])), index=index)
            for name, notes in list(self._new.items())
            for index, at in enumerate(
                range(0, len(notes), _NOTES_PER_ENTRY), len(history.calls.get(name, ()))
            )
        ]

    def error(self) -> InvalidRequest:
        return InvalidRequest(
            reason=f"the body {self.unnamed} outside a step, so each pass would do that again. Do it in a "
            "step, or pass an ID that is the same in each pass: using(id=…), or idempotency_key="
            " for a message"
        )
