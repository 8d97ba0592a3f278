"""Decides which lines a pass adds to its job's output, so that no item is lost or doubled (rule J15).

The body's threads only queue *events*. The `OutputWriter` takes them in order, after it has learnt what
earlier passes have left:

- A step's part is finished if the history has that step's outcome. No later pass runs its function.
- A part outside steps is finished if the history has a step that was called after it. Every later pass emits
  its items again, and they are left out.
- Any other part is withdrawn.

`tasks._steps.sending.emitting` queues the events, and `passes` sends the lines.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple, TypeAlias

from msgspec import Raw

from millpond._jobs.history import JobHistory
from millpond._jobs.output.encoding import Line, Note, item_line, note_line
from millpond.wire.errors import InvalidRequest

OUTPUT_BYTES_MAX: Final = 16 << 20
"""The most JSON that the items of a job can have. Withdrawn items do not count."""
ITEM_BYTES_MIN: Final = 8
"""A smaller item counts as so many bytes, since its line is longer than its value."""
WRITE_BYTES: Final = 128 << 10
"""One command takes no further line at this size."""


class Emitted(NamedTuple):
    """The body has emitted an item. `step` and `after` are as in `Note`."""

    value: bytes
    step: str
    after: str | None


class Called(NamedTuple):
    """The body calls a step, or ends its pass in one. `after` is as in `Note`."""

    step: str
    after: str | None


class Tried(NamedTuple):
    """The function of a step is about to run."""

    step: str


Event: TypeAlias = Emitted | Called | Tried


def size_of(value: bytes | Raw) -> int:
    """Return for how many bytes an item counts."""
    return max(len(value), ITEM_BYTES_MIN)


def output_too_large() -> InvalidRequest:
    return InvalidRequest(
        reason=f"a job can emit {OUTPUT_BYTES_MAX >> 20} MiB in all; emit references to large data"
    )


class _Part:
    """A part that is not withdrawn."""

    def __init__(self, note: Note) -> None:
        self.note: Final = note
        self.values: list[Raw] = []
        self.is_finished = False


class OutputWriter:
    """The output of one pass. Any thread may append to `events`. All else belongs to the pass's rules."""

    def __init__(self) -> None:
        self.events: deque[Event] = deque()
        self.has_begun = False
        """Whether `begin` was called."""
        self.position = 0
        """How many lines the owner is known to have."""
        self.unsent: deque[Raw] = deque()
        """The lines that come next."""
        self.unfinished: list[int] = []
        """The parts outside steps since the latest call of a step."""
        self._run = 0
        self._latest_part = 0
        self._sizes: dict[int, int] = {}
        """The bytes of each part that is not withdrawn."""
        self._size_bytes = 0
        self._step_parts: dict[str, int] = {}
        """The part of each step's latest try in this run."""
        self._body_parts: dict[str | None, int] = {}
        """The parts that take the next items outside steps, by their `after`."""
        self._has_new_items = False
        """Whether there are items outside steps since the latest call of the body's own branch."""
        self._needs_calls = False
        """Whether there are such items since the call before that one. No stored call may follow them yet."""
        self._passed: dict[str | None, str] = {}
        """The stretches that the body's own branch has gone through in earlier passes: the `after` of each,
        and the call that has ended it.
        """
        self.is_removed: Callable[[str], bool] = lambda _: False
        """Whether the body has declared that it no longer makes a call."""
        self._passed_values = Counter[bytes]()
        """The items of those stretches that this pass has not emitted yet."""
        self._repeats = Counter[tuple[bool, bytes]]()
        """The other finished items outside steps that this pass has not emitted yet, each with whether it is
        of the body's own branch. Its `after` changes if a deploy adds a step.
        """

    @property
    def has_missed_items(self) -> bool:
        """Whether an earlier pass has emitted items outside steps that this pass has not."""
        return self._repeats.total() > 0

    # --- earlier passes ---------------------------------------------------------------------------------

    def begin(self, lines: Sequence[Line], history: JobHistory) -> None:
        """Take over an output, and withdraw its unfinished parts. `history` is as this pass has found it."""
        self.has_begun = True
        self.position = len(lines)
        self._run = history.run_number
        unfinished = []
        for number, part in self._parts_in(lines, history).items():
            self._sizes[number] = sum(map(size_of, part.values))
            self._size_bytes += self._sizes[number]
            note = part.note
            if note.run < self._run:
                continue
            if not part.is_finished:
                unfinished.append(number)
            elif note.step:
                self._step_parts[note.step] = number
            elif note.after not in self._passed:
                self._repeats.update((note.after is not None, bytes(value)) for value in part.values)
            else:
                self._passed_values.update(map(bytes, part.values))
        self._withdraw(unfinished)

    def _parts_in(self, lines: Sequence[Line], history: JobHistory) -> dict[int, _Part]:
        """Return the parts that are not withdrawn, and note the stretches that the body has passed."""
        parts: dict[int, _Part] = {}
        calls: list[tuple[Note, int]] = []  # each stored call, with the latest part before it
        for line in lines:
            if not isinstance(line, Note):
                number, value = line
                if number in parts:
                    parts[number].values.append(value)
            elif line.part:
                self._latest_part = line.part
                parts[line.part] = _Part(line)
            elif line.call in history.steps:
                calls.append((line, self._latest_part))
            else:
                for number in line.withdrawn:
                    parts.pop(number, None)

        finished_up_to = max((latest for _, latest in calls), default=0)
        left_behind: dict[str | None, tuple[str, int]] = {
            call.after: (call.call, latest) for call, latest in calls if call.after is not None
        }
        for number, part in parts.items():
            note = part.note
            if note.step:
                entry = history.steps.get(note.step)
                part.is_finished = entry is not None and (entry.is_outcome or entry.state == "held")
                continue
            part.is_finished = number <= finished_up_to
            call, latest = left_behind.get(note.after, ("", 0))
            if number <= latest and note.run == self._run:
                self._passed[note.after] = call
        return parts

    # --- this pass --------------------------------------------------------------------------------------

    def take_events(self) -> None:
        """Turn the events so far into `unsent` lines.

        Raises InvalidRequest at the bound of an output. That item stays queued, so a repeat raises too.
        """
        for _ in range(len(self.events)):
            event = self.events[0]
            if isinstance(event, Emitted):
                self._add_item(event)
            elif isinstance(event, Called):
                self._add_call(event)
            elif event.step in self._step_parts:
                self._withdraw([self._step_parts.pop(event.step)])
            self.events.popleft()

    def _add_item(self, item: Emitted) -> None:
        if not item.step and self._is_repeat(item):
            return
        size_bytes = size_of(item.value)
        if self._size_bytes + size_bytes > OUTPUT_BYTES_MAX:
            raise output_too_large()
        part = self._part_for(item)
        self._sizes[part] += size_bytes
        self._size_bytes += size_bytes
        self.unsent.append(item_line(part, item.value))

    def _is_repeat(self, item: Emitted) -> bool:
        """Whether an earlier pass has emitted this item outside steps.

        The body's own branch runs in a fixed order, so its place tells. The order of other branches can
        differ from pass to pass, so there the value has to tell. So it has behind a step that a deploy has
        added, which is a new place, and before a removed one, where the place continues.
        """
        is_of_body = item.after is not None
        is_passed = item.after in self._passed and not self.is_removed(self._passed[item.after])
        has_passed_value = is_of_body and self._passed_values[item.value] > 0
        if self._repeats[is_of_body, item.value] > 0 and not (is_passed and has_passed_value):
            self._repeats[is_of_body, item.value] -= 1
            return True
        if has_passed_value:
            self._passed_values[item.value] -= 1
        return has_passed_value or is_passed

    def _part_for(self, item: Emitted) -> int:
        """Return the part of an item, which begins with that item if necessary."""
        if item.step:
            if item.step not in self._step_parts:
                self._step_parts[item.step] = self._begin_part(step=item.step)
            return self._step_parts[item.step]
        if item.after not in self._body_parts:
            part = self._begin_part(after=item.after)
            self._body_parts[item.after] = part
            self.unfinished.append(part)
            self._has_new_items = True
            self._needs_calls = True
        return self._body_parts[item.after]

    def _begin_part(self, *, step: str = "", after: str | None = None) -> int:
        self._latest_part += 1
        self._sizes[self._latest_part] = 0
        self.unsent.append(note_line(Note(self._latest_part, self._run, step, after)))
        return self._latest_part

    def _add_call(self, call: Called) -> None:
        """Nobody knows which call will be stored first. So each is noted, until the body's own branch has
        come back from one.
        """
        if call.after is not None:
            self._needs_calls = self._has_new_items
            self._has_new_items = False
        if not self._needs_calls:
            return
        self.unsent.append(note_line(Note(call=call.step, after=call.after)))
        self._body_parts.clear()
        self.unfinished.clear()

    def _withdraw(self, parts: Sequence[int]) -> None:
        if parts:
            self._size_bytes -= sum(self._sizes.pop(part) for part in parts)
            self.unsent.append(note_line(Note(withdrawn=tuple(parts))))

    def next_lines(self) -> tuple[Raw, ...]:
        """Remove as many `unsent` lines as fit one command, but at least one, and return them."""
        lines = [self.unsent.popleft()]
        size_bytes = len(lines[0])
        while self.unsent and size_bytes + len(self.unsent[0]) <= WRITE_BYTES:
            lines.append(self.unsent.popleft())
            size_bytes += len(lines[-1])
        return tuple(lines)
