"""What a generated body emits, and whether a reader of its job's output shows just that (rule J15)."""

from __future__ import annotations

import zlib
from collections import Counter
from contextvars import ContextVar

from tests.support.output import shown

OUTPUT = "a reader shows what one uninterrupted run emits"
NOT_TWICE = "a reader shows no item twice"
NONE_LOST = "a reader shows all that the last pass has emitted, and all of the steps that have returned"
IN_ORDER = "a reader shows an item after those that its branch has come by"
NO_MARK = "an output has no mark unless something has run again"
SAME_WORD = "and"
"""An item that many places emit, so that its value does not tell them apart."""

_latest = ContextVar("the latest item that the branch has come by", default=None)


class Emitted:
    """The items of one run of a body. The seed chooses the places that emit."""

    def __init__(self, seed, *, emits):
        self.emits = emits
        self._seed = seed
        self._of_body = []
        """The items outside steps of the latest pass."""
        self._of_steps = {}
        """The items of each function's latest try."""
        self._returned = set()
        """The steps whose results the latest pass has got."""
        self._predecessors = {}
        self._cut_off = set()
        """The steps whose latest try a crash has cut off. A replay may cancel one before it begins again."""

    def _is_chosen(self, place):
        return self.emits and zlib.crc32(f"{place} {self._seed}".encode()) % 5 < 2

    def begin_pass(self):
        self._of_body = []
        self._returned = set()
        _latest.set(None)

    def emit_outside_steps(self, job, place):
        if self._is_chosen(f"same word {place}"):
            job.emit(SAME_WORD)
            self._of_body.append(SAME_WORD)
        if self._is_chosen(place):
            job.emit(place)
            self._of_body.append(place)
            self._predecessors[place] = _latest.get()
            _latest.set(place)

    def emitter_of(self, job, step):
        """Return what a step's function calls with "begins" and with "ends"."""
        before = _latest.get()

        def emit(moment):
            if not self._is_chosen(step):
                return
            item = f"{step} {moment}"
            job.emit(item)
            self._cut_off.discard(step)
            earlier = [] if moment == "begins" else self._of_steps[step]
            self._predecessors[item] = earlier[-1] if earlier else before
            self._of_steps[step] = [*earlier, item]

        return emit

    def note_return(self, step):
        if self._is_chosen(step):
            self._returned.add(step)
            _latest.set(f"{step} ends")

    def note_crash(self, stored):
        """`stored` has the names of the steps that the job has."""
        self._cut_off |= self._of_steps.keys() - stored

    def all_items(self):
        return Counter(self._of_body + [item for items in self._of_steps.values() for item in items])

    def breach_in(self, items, *, is_done, expected, may_have_marks):
        """Return the broken promise and what was seen, or nothing. `expected`: all items, if known."""
        values = shown(items)
        counts = Counter(values)
        if doubled := [value for value in counts if counts[value] > 1 and value != SAME_WORD]:
            return NOT_TWICE, doubled
        owed = Counter(self._of_body)
        owed.update(f"{step} {moment}" for step in self._returned for moment in ("begins", "ends"))
        if is_done and owed - counts:
            return NONE_LOST, owed - counts
        for at, value in enumerate(values):
            if self._predecessors.get(value) in values[at + 1 :]:
                return IN_ORDER, value, self._predecessors[value]
        withdrawn = Counter(item for step in self._cut_off for item in self._of_steps[step])
        if expected is not None and counts != expected - withdrawn:
            return OUTPUT, counts - expected, expected - counts
        if len(values) < len(items) and not may_have_marks:
            return NO_MARK, [item.value for item in items]
        return ()
