"""Keeps a body from sending a job or a message again in each pass (rule J11).

A send outside steps that has no ID fails the job, once another pass would repeat it. A job with an ID is
noted in the history when the pass ends, because a wait can outlast that job's `keep`, and so its ID.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

from msgspec import Raw, json

from millpond._jobs.call import encode
from millpond._jobs.history import Entry, JobHistory, digest_of
from millpond.tasks._rules.children import DIGESTS_PER_ENTRY
from millpond.wire.errors import InvalidRequest

_NAME: Final = "millpond: enqueued"
"""The history has the digests of the sent jobs in the `calls` entries of this name."""


class Sends:
    """What one pass has sent outside steps."""

    def __init__(self) -> None:
        self.unnamed = ""
        """Describes the first send without an ID."""
        self.prepared: set[str] = set()
        """The IDs that this pass has generated for prepared jobs. Another pass would generate others."""
        self._counts = Counter[str]()
        self._earlier: set[str] | None = None
        self._new: list[str] = []

    def is_repeat(self, job: str, history: JobHistory | None) -> bool:
        """Note that a job with this ID is enqueued, and return whether an earlier pass has done that."""
        if self._earlier is None:
            stored = () if history is None else history.calls.get(_NAME, {}).values()
            self._earlier = {digest for digests in stored for digest in json.decode(digests)}
        self._counts[job] += 1  # a loop may debounce the same ID again
        digest = digest_of(job, self._counts[job])[:16]
        if digest not in self._earlier:
            self._new.append(digest)
        return digest in self._earlier

    def entries(self, history: JobHistory) -> list[Entry]:
        """Return the entries that note the jobs of this pass."""
        parts = (self._new[at : at + DIGESTS_PER_ENTRY] for at in range(0, len(self._new), DIGESTS_PER_ENTRY))
        first = len(history.calls.get(_NAME, ()))
        return [
            Entry(_NAME, "calls", 0, value=Raw(encode(part)), index=at)
            for at, part in enumerate(parts, first)
        ]

    def error(self) -> InvalidRequest:
        return InvalidRequest(
            reason=f"the body {self.unnamed} outside a step, so each pass would do that again. Do it in a "
            "step, or pass an ID that is the same in each pass: using(id=…), or idempotency_key="
            " for a message"
        )
