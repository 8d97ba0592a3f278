"""Makes the changes again that a step's function has made in an earlier pass. `changes` has found them.

The objects are looked up when the body makes the call, and changed when it gets the outcome. In between,
other branches of the body make their own changes again, which the stored ones may include.
"""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NoReturn

from millpond._jobs.history import Entry
from millpond.tasks._steps import contents
from millpond.tasks._steps.change_format import ABSENT, Change, Part, Path, decode_changes, label_of, mark_of
from millpond.tasks._steps.changes import is_same
from millpond.tasks._steps.contents import Form, Parts, form_of
from millpond.tasks._steps.placeholders import placeholder
from millpond.tasks._steps.reach import arguments_of, nodes_of
from millpond.tasks._steps.step_code import literals_of
from millpond.tasks._values.classes import ClassMissing, Unstorable
from millpond.tasks._values.restoring import restored_value
from millpond.tasks._values.shape import decode_shape
from millpond.tasks._values.storing import stored_value

if TYPE_CHECKING:
    from millpond.tasks._steps.stepper import Stepper

_ADVICE: Final = (
    "Let the step return the value. If it is a client's token, log in outside steps, or let the client's own "
    "method be the step and log in when it has no token"
)


class Replay:
    """The stored changes of one call. Its methods raise Suspended."""

    def __init__(self, stepper: Stepper, entry: Entry, call: partial[Any]) -> None:
        self._stepper = stepper
        self._entry = entry
        self._call = call
        self._changes = decode_changes(entry.changes)
        self._overlaps = entry.overlaps or any(change.moment for change in self._changes)
        arguments = arguments_of(call)
        self._parts: dict[Path, Parts] = {(): arguments}
        """The parts that each object on a stored path had when the body made the call."""
        self._labelled: dict[Path, dict[int | str, object]] = {(): arguments}
        self._shared: dict[int, object] = {}
        """By their `Part.number`."""
        self._path: Path = ()
        """That of the object that is being changed."""
        for change in self._changes:
            if type(arguments.get(change.path[0])).__name__ != change.argument:
                why = f"it has changed a {change.argument}, which is no longer passed in the same place"
                stepper.end_unrunnable(entry.name, why)
            self._read(change.path)
            parts = list(change.parts)
            for part in parts:  # which grows
                parts += part.items
                if part.path:
                    self._find(part.path)

    @property
    def result(self) -> object:
        """The changed object that the function has returned, or ABSENT."""
        return next((self._find(change.path) for change in self._changes if change.is_result), ABSENT)

    def _find(self, path: Path) -> Any:
        return self._read(path[:-1]).get(path[-1], ABSENT)

    def _read(self, path: Path) -> dict[int | str, object]:
        if path not in self._labelled:
            value = self._find(path)
            if value is ABSENT or (form := form_of(type(value))) is None:
                return {}
            parts = self._parts[path] = contents.read(value, form)
            items = enumerate(parts) if isinstance(parts, list) else parts.items()
            self._labelled[path] = {label_of(key): part for key, part in items}
        return self._labelled[path]

    def apply(self) -> None:
        with self._stepper.settling:
            for change in self._changes:
                value = self._find(change.path)
                self._read(change.path)
                if value is not ABSENT and not change.is_result and (form := form_of(type(value))):
                    self._path = change.path
                    self._apply(change, value, form)

    def _apply(self, change: Change, value: object, form: Form) -> None:
        if change.lost:
            for node in nodes_of({0: value}, self._stepper.globals).values():
                lost = self._placeholder(node.value, node.form, node.parts, change.lost)
                parts: Parts = dict.fromkeys(node.parts or [""], lost)
                if node.form in ("sequence", "set"):  # adding it to a set stops the job immediately
                    parts = [lost] * (len(node.parts) or 1)
                contents.write(node.value, node.form, parts)
            return
        now = contents.read(value, form)
        lose = partial(self._placeholder, value, form, now)
        if isinstance(now, list):
            parts = self._new_items(change, now, id(value), lose) if change.kept else now
        else:
            parts = now if change.kept else self._new_parts(change, now, id(value), lose)
        if parts is not now:
            contents.write(value, form, parts)
            self._stepper.replayed[id(value)] = value, parts

    def _new_items(self, change: Change, now: list[object], object_id: int, lose: Any) -> list[object]:
        assert change.kept is not None, "the caller has checked it"
        length, head, tail = change.kept
        if len(self._parts[change.path]) != length and not self._overlaps:
            if object_id not in self._stepper.globals.reachable:
                why = (
                    f"it has changed a list of {length} items, which now has {len(self._parts[change.path])}"
                )
                self._stepper.end_unrunnable(self._entry.name, why)
            return now  # it has outlived the earlier pass
        added = now[length:]  # by other branches
        unmatched = defaultdict[object, list[int]](list)
        for at, item in enumerate(added):
            unmatched[_identity(item)].append(at)
        items = []
        for part in change.parts:
            item = self._restored(part, lose)
            if part.lost:
                equal = next(filter(None, unmatched.values()), [])
            else:
                equal = unmatched[_identity(item)] if added else []
            items.append(added[equal.pop(0)] if equal else item)
        rest = [added[at] for at in sorted(at for equal in unmatched.values() for at in equal)]
        old = now[:length]
        return old[:head] + items + old[max(head, len(old) - tail) :] + rest

    def _new_parts(self, change: Change, now: dict[Any, Any], object_id: int, lose: Any) -> dict[Any, Any]:
        at_call: Any = self._parts[change.path]
        _, replayed = self._stepper.replayed.get(object_id, (None, at_call))
        keys = [self._restored(key, lose) for key in change.keys]
        marks = zip(keys, change.marks, strict=True)
        as_before = {key for key, mark in marks if mark_of(at_call.get(key, ABSENT)) == mark}
        if not (as_before or self._overlaps) and object_id in self._stepper.globals.reachable:
            return now  # as in `_new_items`
        untouched = {
            key
            for key in keys
            if any(is_same(it.get(key, ABSENT), now.get(key, ABSENT)) for it in (at_call, replayed))
        }
        moments = self._stepper.moments
        if change.moment:  # a failed try has no turn, so its changes may come before or after later ones
            untouched = {key for key in untouched if moments.get((object_id, key), 0) <= change.moment}
            moments |= {(object_id, key): change.moment for key in untouched}
        parts = dict(now)
        for key in untouched.intersection(keys[len(change.parts) :]):
            parts.pop(key, None)
        for key, part in zip(keys, change.parts, strict=False):
            if key in untouched and (key in as_before or not part.lost):
                parts[key] = self._restored(part, lose)
        return parts

    def _restored(self, part: Part, lose: Any) -> Any:
        if part.number in self._shared:
            return self._shared[part.number]
        value = self._decoded(part, lose)
        if part.items and not part.lost:
            items = [self._restored(item, lose) for item in part.items]
            value = dict(zip(value, items, strict=True)) if isinstance(value, dict) else type(value)(items)
        return self._shared.setdefault(part.number, value) if part.number else value

    def _decoded(self, part: Part, lose: Any) -> Any:
        if part.path:
            found = self._find(part.path)
            return lose("the step no longer gets it") if found is ABSENT else found
        if part.literal:
            holders = [self._find(self._path[: at + 1]) for at in range(len(self._path))]
            literals = literals_of(self._call, holders, part.literal)
            return literals.pop() if len(literals) == 1 else lose("the code no longer has that string")
        if part.lost:
            return lose(part.lost)
        try:
            return restored_value(part.value, decode_shape(part.shape))
        except (ClassMissing, Unstorable) as error:
            return lose(str(error))
        except Exception as error:  # the validators of the program's models may raise anything
            self._stepper.end_unrunnable(self._entry.name, error)

    def _placeholder(self, value: object, form: Form, parts: Parts, reason: str) -> Any:
        def refuse(why: str) -> NoReturn:
            contents.write(value, form, parts)  # other jobs may share the object
            self._stepper.refuse(f"{why}. {_ADVICE}")

        what = f"what step {self._entry.name!r} has put in a {type(value).__name__}"
        return placeholder(what, reason, refuse, may_be_shown=lambda: self._stepper.has_ended)


def _identity(item: object) -> object:
    """Return what two items have in common if one is the stored copy of the other."""
    if not hasattr(type(item), "__exit__"):  # as a placeholder has, which must not be used here
        with suppress(Unstorable):
            return bytes(stored_value(item).value)
    return id(item)
