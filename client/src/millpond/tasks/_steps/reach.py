"""Finds the objects that a step's function gets or captures, except for those that outlive a pass."""

from __future__ import annotations

import inspect
import sys
from collections import deque
from collections.abc import Container
from functools import cache, cached_property, partial
from gc import get_referents
from itertools import chain
from types import FunctionType
from typing import Any, Final, NamedTuple

from millpond.tasks._steps import contents
from millpond.tasks._steps.change_format import Path, label_of
from millpond.tasks._steps.contents import Form, Parts, form_of

FUNCTION: Final = "()"
"""Stands for the step's function among its arguments."""

_CACHE: Final = type(cache(len))
WITH_ATTRIBUTES: Final = ("model", "record", "object")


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


def captured_values(call: partial[Any]) -> list[object]:
    """Return a call's arguments, the object whose method it calls, and the variables that it captures."""
    cells = contents.captured_by(call.func).values()
    return [*arguments_of(call).values(), getattr(call.func, "__self__", None), *get_referents(*cells)]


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
            is_private = parent is not None and parent.form in WITH_ATTRIBUTES and contents.is_private(key)
            if not is_private and id(value) not in known.near:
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
    return () if node.digest else node.parts.items()
