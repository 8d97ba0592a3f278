"""Finds what a step's function has changed in the objects that it gets or captures (rule J11).

The changes are stored with the step's outcome, and `replaying` makes them again, since a later pass does not
run the function. What cannot be stored becomes a placeholder there, whose use stops the job.

An object with methods may be a client, so its new strings may be secrets, and are not stored. A replay finds
a literal in the code again. If the step is the object's own method, and both reads and assigns any other
string, that leaves no trace at all: a client renews its token by itself.

Global objects, context managers and private attributes are left alone. A replay does not reset them, so they
are caches or connections.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from enum import Enum
from functools import partial
from itertools import chain, takewhile
from operator import is_
from types import MethodType
from typing import Any, Final, NamedTuple

from msgspec import Raw, json
from msgspec.structs import replace

from millpond._jobs.call import NULL, encode
from millpond.tasks._steps import contents
from millpond.tasks._steps.change_format import ABSENT, Change, Part, mark_of
from millpond.tasks._steps.contents import ATOMS, form_of
from millpond.tasks._steps.reach import WITH_ATTRIBUTES, Globals, Node, arguments_of, nodes_of
from millpond.tasks._steps.step_code import literals_of, only_assigned
from millpond.tasks._values.classes import Unstorable
from millpond.tasks._values.storing import stored_value

_DEPTH_MAX: Final = 6
"""How deep new containers may hold a shared part. This also ends a cycle."""
_OF_DATA: Final = ("sequence", "dict", "set", "model")
_OF_CLIENT: Final = "an object with methods may be a client, so its strings may be secrets"
_BY_THREADS: Final = "another thread of the body may have made the change"


class StoredChanges(NamedTuple):
    whole: Raw = NULL
    summary: Raw = NULL
    """It only names the changed arguments."""
    result: object = ABSENT
    """The changed object that the function has returned, if any."""

    def within(self, bytes_max: int) -> Raw:
        return self.whole if len(self.whole) <= bytes_max else self.summary


def is_same(before: object, after: object) -> bool:
    return before is after or (
        type(before) is type(after) and issubclass(type(after), ATOMS) and before == after
    )


class Snapshot:
    """The arguments of a call, before its function runs."""

    def __init__(self, call: partial[Any], known: Globals) -> None:
        self._known = known
        self._call = call
        self._arguments = arguments_of(call)
        self._nodes = nodes_of(self._arguments, known)
        self._new: dict[int, int] = {}
        """By their ids: in how many places the changed objects have each new object."""
        self._numbers: dict[int, int] = {}

    def changes(self, result: object, moment: Callable[[], int], *, may_be_by_threads: bool) -> StoredChanges:
        """Return what has changed since. `may_be_by_threads`: other threads of the body have gone on."""
        found = [(node, now) for node in self._nodes.values() if (now := _parts_if_changed(node)) is not None]
        if not found:
            return StoredChanges()
        self._count_new([now for _, now in found])
        changes = [
            (node, change)
            for node, now in found
            if not any(id(it.value) in self._known.held for it in node.line)
            and (change := self._change(node, now, _BY_THREADS if may_be_by_threads else ""))
        ]
        # Half of a renewal, such as the expiry without its token, would break the client.
        is_renewal = any(self._may_be_renewal(node, change) for node, change in changes)
        number = moment()
        kept = [
            replace(it, moment=number) for node, it in changes if not (is_renewal and node.may_hold_token)
        ]
        if not kept:
            return StoredChanges()
        returned = next((it for node, _ in changes for it in node.line if it.value is result), None)
        if returned is None or any(_has_loss(change) for _, change in changes):
            result = ABSENT
        else:
            kept.append(Change(returned.path, type(returned.line[0].value).__name__, is_result=True))
        arguments = {it.path[:1]: it.argument for node, it in changes if not node.is_of_client}
        summary = [Change(path, name, lost="the changes are too large") for path, name in arguments.items()]
        return StoredChanges(Raw(encode(kept)), Raw(encode(summary)), result)

    def _may_be_renewal(self, node: Node, change: Change) -> bool:
        if not (node.may_hold_token and _has_loss(change)):
            return False
        method: Any = self._call.func
        if change.lost or type(method) is not MethodType or node.value is not method.__self__:
            return True
        lost = {json.decode(key.value) for key, it in zip(change.keys, change.parts, strict=False) if it.lost}
        kind: type = type(node.value)
        return not lost <= only_assigned(kind, method.__func__)

    def _count_new(self, to_visit: list[Any]) -> None:
        self._new.clear()
        while to_visit:
            parts = to_visit.pop()
            for part in parts if isinstance(parts, list) else parts.values():
                if id(part) not in self._nodes and (form := form_of(type(part))) in _OF_DATA:
                    self._new[id(part)] = self._new.get(id(part), 0) + 1
                    if self._new[id(part)] == 1:
                        to_visit.append(contents.read(part, form))

    def _has_shared_part(self, value: object) -> bool:
        """Whether a copy of a new value would separate one of its parts from another place that has it."""
        parts = nodes_of({0: value}, self._known).keys() - {id(value)}
        return any(it in self._nodes or self._new.get(it, 0) > 1 for it in parts)

    def _change(self, node: Node, now: Any, doubt: str) -> Change | None:
        place = partial(Change, node.path, type(node.line[0].value).__name__)
        if node.form == "frame":
            return place(lost="a data frame has changed in place")
        if node.form == "array":
            return place([_value_part(node.value, doubt)], [_value_part("")], [mark_of(node.value)])
        before = node.parts
        if isinstance(before, list):
            head = _common_length(before, now)
            tail = _common_length(before[head:][::-1], now[head:][::-1])
            parts = [self._part(it, node, doubt) for it in now[head : len(now) - tail]]
            return place(parts, kept=(len(before), head, tail)) if parts or len(now) < len(before) else None

        removed = [key for key in before if key not in now]
        keys = [key for key, part in now.items() if not is_same(before.get(key, ABSENT), part)]
        if node.form in WITH_ATTRIBUTES:
            private = [now[name] for name in keys if contents.is_private(name)]
            if node.hides_strings and any(_strings_in(private, self._known)):
                if node.is_of_client:
                    return place(lost=_OF_CLIENT)
                doubt = _OF_CLIENT  # its other attributes may describe a private token
            removed, keys = ([name for name in it if _counts(node, name, now)] for it in (removed, keys))
        elif node.form == "dict" and list(now) != [key for key in before | now if key in now]:
            removed, keys = list(before), list(now)  # their order has changed
        stored_keys = [_value_part(key) for key in keys + removed]
        if any(key.lost for key in stored_keys):
            return place(lost="a key has no JSON form")
        marks = [mark_of(before.get(key, ABSENT)) for key in keys + removed]
        return (
            place([self._part(now[key], node, doubt) for key in keys], stored_keys, marks) if marks else None
        )

    def _part(self, value: Any, holder: Node, doubt: str, depth: int = 0) -> Part:
        if doubt:
            return Part(lost=doubt)
        if (node := self._nodes.get(id(value))) is not None:
            return Part(path=node.path)
        if holder.hides_strings and (names := [name for name, it in self._arguments.items() if it is value]):
            return Part(path=(names[0],))
        if holder.hides_strings and any(_strings_in(value, self._known)):
            mark = mark_of(value)
            holders = [it.value for it in holder.line]
            is_literal = type(value) is str and literals_of(self._call, holders, mark) == {value}
            return Part(literal=mark) if is_literal else Part(lost=_OF_CLIENT)
        if not self._has_shared_part(value):
            part = _value_part(value)
        elif type(value) in (list, tuple, dict) and depth < _DEPTH_MAX:
            items = value.values() if type(value) is dict else value
            part = _value_part(dict.fromkeys(value) if type(value) is dict else type(value)())
            part = replace(part, items=tuple(self._part(it, holder, "", depth + 1) for it in items))
        else:
            part = Part(lost=f"a new {type(value).__name__} shares a part with another object")
        if self._new.get(id(value), 0) > 1:
            return replace(part, number=self._numbers.setdefault(id(value), len(self._numbers) + 1))
        return part


def _parts_if_changed(node: Node) -> Any:
    """Return an object's parts now, or None if they are the very same."""
    if node.digest:
        return None if contents.digest_of_cells(node.value, node.form) == node.digest else {}
    before: Any = node.parts
    now: Any = contents.read(node.value, node.form)
    is_unchanged = len(before) == len(now) and all(map(is_, before, now))
    if is_unchanged and isinstance(now, dict):
        is_unchanged = all(map(is_, before.values(), now.values()))
    return None if is_unchanged else now


def _counts(node: Node, name: str, now: dict[str, Any]) -> bool:
    """Whether a change of an attribute is more than the filling or emptying of a cache."""
    is_loaded_or_dropped = (name in now) != (name in node.parts)
    return not (
        contents.is_private(name) or (is_loaded_or_dropped and contents.is_computed(type(node.value), name))
    )


def _common_length(before: list[object], now: list[object]) -> int:
    return sum(takewhile(bool, map(is_same, before, now)))


def _strings_in(value: object, known: Globals) -> Iterator[bool]:
    nodes = nodes_of({0: value}, known).values()
    parts = (
        it.parts if isinstance(it.parts, list) or it.form == "set" else it.parts.values() for it in nodes
    )
    for part in chain([value], *parts):
        yield issubclass(type(part), str | bytes | frozenset) and not issubclass(type(part), Enum)


def _value_part(value: object, doubt: str = "") -> Part:
    try:
        return Part(lost=doubt) if doubt else Part(*stored_value(value))
    except Unstorable as error:
        return Part(lost=str(error))


def _has_loss(change: Change) -> bool:
    return bool(change.lost) or any(part.lost for part in change.parts)
