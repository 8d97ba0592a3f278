"""Finds what a step's function has changed in the objects that it gets or captures (rule J11).

The changes are stored with the step's outcome, and `replaying` makes them again, since a later pass does not
run the function. What cannot be stored becomes a placeholder there, whose use stops the job.

An object with methods may be a client, so its new strings may be secrets, and are not stored. A replay finds
a literal in the code again. If the step is the object's own method, assigning any other string leaves no
trace at all: a client renews its token by itself.

Global objects, context managers and private attributes are left alone. A replay does not reset them, so they
are caches or connections.
"""

from __future__ import annotations

import inspect
import sys
import zlib
from collections import Counter, deque
from collections.abc import Callable, Container, Iterable, Iterator
from enum import Enum
from functools import cache, cached_property, partial
from gc import get_referents
from itertools import chain, count, takewhile
from operator import is_
from types import CodeType, FunctionType
from typing import Any, Final, NamedTuple, TypeAlias

from msgspec import Raw, Struct, json
from msgspec.structs import replace

from millpond._jobs.call import NULL, encode
from millpond._jobs.history import Entry
from millpond.tasks._steps import contents
from millpond.tasks._steps.contents import ATOMS, Form, Parts, form_of
from millpond.tasks._values.classes import Unstorable
from millpond.tasks._values.storing import stored_value

Path: TypeAlias = tuple[int | str, ...]
"""The position or name of an argument, and then the `label_of` each key that leads to a part of it."""

FUNCTION: Final = "()"
"""Stands for the step's function among its arguments."""
ABSENT: Final = object()

_CACHE: Final = type(cache(len))
_WITH_ATTRIBUTES: Final = ("model", "record", "object")
_DEPTH_MAX: Final = 6
"""How deep new containers may hold a shared part. This also ends a cycle."""
_OF_DATA: Final = ("sequence", "dict", "set", "model")
_OF_CLIENT: Final = "an object with methods may be a client, so its strings may be secrets"
_BY_THREADS: Final = "another thread of the body may have made the change"


class Part(Struct, frozen=True, omit_defaults=True):
    """A new part of an object. It has a value, or else one of the other fields."""

    value: Raw = NULL
    shape: Raw = NULL
    path: Path = ()
    """It is an object that the step was given."""
    items: tuple[Part, ...] = ()
    """It is a container with the type and the keys of `value`, and these items."""
    literal: int = 0
    """It is the string in the code that has this `mark_of`."""
    number: int = 0
    """Parts with the same number are one object."""
    lost: str = ""
    """Why it is not stored."""


class Change(Struct, frozen=True, omit_defaults=True):
    """How one object has changed."""

    path: Path
    argument: str
    """The class of the argument at which the path begins."""
    parts: list[Part] = []
    keys: list[Part] = []
    """The key of each part, and then the keys that were removed."""
    marks: list[int] = []
    """The `mark_of` what each key had before."""
    kept: tuple[int, int, int] | None = None
    """For a sequence: its earlier length, and how many items stay before and after the `parts`."""
    lost: str = ""
    """Why nothing is stored about the object and its parts, if so."""
    moment: int = 0
    """Orders the changes of calls that overlap. Each may include what the others have changed until then."""
    is_result: bool = False
    """Whether this only says that the function has returned the object."""


decode_changes: Final = json.Decoder(list[Change]).decode


class StoredChanges(NamedTuple):
    whole: Raw = NULL
    summary: Raw = NULL
    """It only names the changed arguments."""
    result: object = ABSENT
    """The changed object that the function has returned, if any."""

    def within(self, bytes_max: int) -> Raw:
        return self.whole if len(self.whole) <= bytes_max else self.summary


class Globals:
    """Knows the objects that a program's variables hold, which outlive a pass."""

    def __init__(self, body: Any) -> None:
        self._body = body and inspect.unwrap(body)

    @cached_property
    def near(self) -> dict[int, object]:
        """By their ids: the variables of the task's module, and what the task's function captures."""
        captured: dict[int, object] = {}
        to_visit = [self._body]
        while to_visit:
            for cell in contents.captured_by(to_visit.pop()).values():
                if id(cell) not in captured:
                    held = list(get_referents(cell))
                    captured |= {id(it): it for it in (cell, *held)}
                    to_visit += held
        return captured | {id(it): it for it in list(getattr(self._body, "__globals__", {}).values())}

    @cached_property
    def held(self) -> dict[int, object]:
        """The same, with their attributes and cached results, and their functions' global variables."""
        modules = {
            id(it.__globals__): it.__globals__ for it in self.near.values() if type(it) is FunctionType
        }
        values = [it for variables in modules.values() for it in list(variables.values())]
        values += chain.from_iterable(contents.attributes_of(it).values() for it in self.near.values())
        caches = get_referents(*(it for it in (*self.near.values(), *values) if type(it) is _CACHE))
        values += [*caches, *get_referents(*(it for it in caches if type(it) is dict))]
        return self.near | dict(zip(map(id, values), values, strict=True))

    @cached_property
    def reachable(self) -> Container[int]:
        """The ids of all parts of the near variables, and of the variables of all modules."""
        variables = (contents.attributes_of(module).values() for module in sys.modules.copy().values())
        parts = nodes_of(dict(enumerate(self.near.values())), Globals(None))
        return {*parts, *map(id, chain.from_iterable(variables))}


class Node(NamedTuple):
    """An object, and its parts before the function runs."""

    value: Any
    form: Form
    parts: Parts
    parent: Node | None
    key: Any
    hides_strings: bool
    is_of_client: bool
    """Whether it is, or belongs to, the object whose own method the step is."""
    digest: bytes

    @property
    def may_hold_token(self) -> bool:
        return self.is_of_client and self.form != "sequence"

    @property
    def line(self) -> list[Node]:
        """The nodes from its argument down to itself."""
        line = [self]
        while (parent := line[-1].parent) is not None:
            line.append(parent)
        return line[::-1]

    @property
    def path(self) -> Path:
        return tuple(label_of(node.key) for node in self.line)


def arguments_of(call: partial[Any]) -> dict[int | str, object]:
    return dict(chain(enumerate(call.args), call.keywords.items(), [(FUNCTION, call.func)]))


def label_of(key: object) -> int | str:
    return key if type(key) is int or (type(key) is str and key.isprintable()) else repr(key)


def mark_of(part: object) -> int:
    """Return a number by which a replay knows a part. It is too short to give a secret away."""
    if part is ABSENT:
        return 0
    text = str(part) if issubclass(type(part), ATOMS) else type(part).__name__
    return 1 + zlib.crc32(text.encode(errors="replace")) % 0xFFFF


def literals_of(call: partial[Any], holder: object, mark: int) -> set[str]:
    """Return the strings with this mark in the code of a step's function, and of the class of an object."""
    members = (it for base in type(holder).__mro__ for it in vars(base).values() if type(it) is FunctionType)
    functions: list[Any] = [call.func, *members]
    found = [getattr(inspect.unwrap(it), "__code__", None) for it in functions]
    for it in found:  # which grows
        found += it.co_consts if type(it) is CodeType else ()
    return {it for it in found if type(it) is str and mark_of(it) == mark}


def moments_after(entries: Iterable[Entry]) -> Iterator[int]:
    """Return the numbers for new changes that follow those of these entries."""
    stored = (change for it in entries if it.changes != NULL for change in decode_changes(it.changes))
    return count(1 + max((change.moment for change in stored), default=0))


def is_same(before: object, after: object) -> bool:
    return before is after or (
        type(before) is type(after) and issubclass(type(after), ATOMS) and before == after
    )


def nodes_of(arguments: dict[int | str, object], known: Globals) -> dict[int, Node]:
    """Return the objects that can be reached from these arguments, by their ids, the outer ones first."""
    nodes: dict[int, Node] = {}
    to_visit = deque[tuple[Node | None, Any]]([(None, arguments.items())])
    while to_visit:
        parent, items = to_visit.popleft()
        for key, value in items:
            form = form_of(type(value))
            if form is None or id(value) in nodes or (form == "function" and not value.__closure__):
                continue
            if id(value) not in known.near:
                node = nodes[id(value)] = _node(value, form, parent, key)
                to_visit.append((node, _inspected_parts(node)))
    return nodes


def _node(value: object, form: Form, parent: Node | None, key: object) -> Node:
    if parent is None:
        is_own = key == FUNCTION
    else:
        is_own = parent.form == "method" and parent.parent is None and parent.key == FUNCTION
    hides_strings = form == "object" or (is_own and form == "model")
    is_of_client = is_own and form == "object"
    if parent is not None:
        hides_strings |= parent.hides_strings
        is_of_client |= parent.is_of_client
    digest = contents.digest_of_cells(value, form) if form in ("array", "frame") else b""
    return Node(value, form, contents.read(value, form), parent, key, hides_strings, is_of_client, digest)


def _inspected_parts(node: Node) -> Any:
    if isinstance(node.parts, list):
        return enumerate(node.parts)
    if node.form in _WITH_ATTRIBUTES:
        return [item for item in node.parts.items() if not contents.is_private(item[0])]
    return () if node.digest else node.parts.items()


class Snapshot:
    """The arguments of a call, before its function runs."""

    def __init__(self, call: partial[Any], known: Globals) -> None:
        self._known = known
        self._call = call
        self._arguments = arguments_of(call)
        self._nodes = nodes_of(self._arguments, known)
        self._new = Counter[int]()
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
        is_renewal = any(node.may_hold_token and _has_loss(change) for node, change in changes)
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

    def _count_new(self, to_visit: list[Any]) -> None:
        self._new.clear()
        while to_visit:
            parts = to_visit.pop()
            for part in parts if isinstance(parts, list) else parts.values():
                if id(part) not in self._nodes and (form := form_of(type(part))) in _OF_DATA:
                    self._new[id(part)] += 1
                    if self._new[id(part)] == 1:
                        to_visit.append(contents.read(part, form))

    def _has_shared_part(self, value: object) -> bool:
        """Whether a copy of a new value would separate one of its parts from another place that has it."""
        parts = nodes_of({0: value}, self._known).keys() - {id(value)}
        return any(it in self._nodes or self._new[it] > 1 for it in parts)

    def _change(self, node: Node, now: Any, doubt: str) -> Change | None:
        place = partial(Change, node.path, type(node.line[0].value).__name__)
        if node.form == "frame":
            return place(lost="a data frame has no JSON form")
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
        if node.form in _WITH_ATTRIBUTES:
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
            is_literal = type(value) is str and literals_of(self._call, holder.value, mark) == {value}
            return Part(literal=mark) if is_literal else Part(lost=_OF_CLIENT)
        if not self._has_shared_part(value):
            part = _value_part(value)
        elif type(value) in (list, tuple, dict) and depth < _DEPTH_MAX:
            items = value.values() if type(value) is dict else value
            part = _value_part(dict.fromkeys(value) if type(value) is dict else type(value)())
            part = replace(part, items=tuple(self._part(it, holder, "", depth + 1) for it in items))
        else:
            part = Part(lost=f"a new {type(value).__name__} shares a part with another object")
        if self._new[id(value)] > 1:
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


def captured_values(call: partial[Any]) -> list[object]:
    """Return a call's arguments, the object whose method it calls, and the variables that it captures."""
    cells = contents.captured_by(call.func).values()
    return [*arguments_of(call).values(), getattr(call.func, "__self__", None), *get_referents(*cells)]
