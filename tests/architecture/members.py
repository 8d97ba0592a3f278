"""The members and parameters of the public classes and functions, read from the source without importing it.

`python -m tests.architecture.members` adds new ones to public_members.txt, and never removes any.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import NamedTuple

from tests.architecture.surface import MODULES, PUBLIC, parsed

LIST = Path(__file__).with_name("public_members.txt")
HEADER = """\
# What programs may use. A line has a public name, or one of its members, and then any parameters: after `*`
# those that need their keyword. A line stays once it was released. See members.py.
"""
MACHINERY = ("__init_subclass__", "__post_init__", "__reduce__", "__repr__", "__slots__", "__str__")
"""Special members that may come and go. Others, such as `__aiter__`, decide what a program can write."""
FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)

Surface = dict[str, list[str]]
"""The parameters for each name, such as `millpond.tasks:App.task`. Attributes have none."""


class Definition(NamedTuple):
    module: str
    node: ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef


def listed() -> Surface:
    surface = {}
    owner = ""
    for line in LIST.read_text(encoding="utf-8").removeprefix(HEADER).splitlines():
        name, *parameters = line.split()
        if name.startswith("."):
            name = owner + name
        else:
            owner = name
        surface[name] = parameters
    return surface


def found() -> Surface:
    """Everything that the manual calls public. What several modules export is under the first of them."""
    surface: Surface = {}
    seen = set()
    for module, names in PUBLIC.items():
        for name in names or _names_in(module):
            definition = _definition(module, name)
            if definition is not None and definition not in seen:
                seen.add(definition)
                surface |= surface_of(f"{module}:{name}")
    return surface


def surface_of(path: str) -> Surface:
    """The lines for one `module:name`. A class has the parameters of its constructor."""
    definition = _definition(*path.split(":"))
    if definition is None:
        return {}
    if isinstance(definition.node, FUNCTIONS):
        return {path: _parameters(definition)}
    members = _members(definition)
    public = {f"{path}.{name}": members[name] for name in members if not _is_private(name)}
    return {path: public.pop(f"{path}.__init__", []), **public}


def broken_calls(before: list[str], now: list[str]) -> list[str]:
    """The parameters that can no longer be given as they were: by their keyword, or in their place."""
    by_place = before[: before.index("*")] if "*" in before else before
    moved = [name for place, name in enumerate(by_place) if now[place : place + 1] != [name]]
    return [name for name in before if name != "*" and (name in moved or name not in now)]


def _is_private(name: str) -> bool:
    if name.endswith("__"):
        return name in MACHINERY
    return name.startswith("_")


def _statements(body: list[ast.stmt]) -> Iterator[ast.stmt]:
    """Those of a block, and of the conditions in it, such as `if TYPE_CHECKING`."""
    for node in body:
        if isinstance(node, ast.If | ast.Try):
            yield from _statements(node.body + node.orelse)
        else:
            yield node


@cache
def _names_in(module: str) -> dict[str, Definition | tuple[str, str]]:
    """What a module defines, and from where it imports our other names."""
    names = {}
    for node in _statements(parsed(module).body):
        if isinstance(node, (ast.ClassDef, *FUNCTIONS)):
            names[node.name] = Definition(module, node)
        elif isinstance(node, ast.ImportFrom) and node.module in MODULES:
            for each in node.names:
                if each.name == "*":
                    names |= {name: (node.module, name) for name in _classes_of(node.module)}
                else:
                    names[each.asname or each.name] = (node.module, each.name)
    return names


def _classes_of(module: str) -> list[str]:
    """The errors and their companions, which are all that we import with `*`."""
    found = {name: _definition(module, name) for name in _names_in(module) if not _is_private(name)}
    return [name for name, each in found.items() if each and isinstance(each.node, ast.ClassDef)]


def _definition(module: str, name: str) -> Definition | None:
    """None for a constant, an alias of a type, or something foreign."""
    found = _names_in(module).get(name)
    if found is None or isinstance(found, Definition):
        return found
    return _definition(*found)


def _named_by(module: str, node: ast.expr) -> Definition | None:
    """Our class in an expression such as `Table` or `Table[K, V]`."""
    if isinstance(node, ast.Subscript):
        node = node.value
    return _definition(module, node.id) if isinstance(node, ast.Name) else None


@cache
def _members(owner: Definition) -> Surface:
    """With those that it inherits from our classes, and those that its constructor sets."""
    members: Surface = {}
    for base in reversed(owner.node.bases):
        if inherited := _named_by(owner.module, base):
            members |= _members(inherited)
    for node in _statements(owner.node.body):
        if isinstance(node, FUNCTIONS):
            is_setter = any(ast.unparse(each).endswith(".setter") for each in node.decorator_list)
            is_operator = node.name.endswith("__") and node.name not in ("__init__", "__call__")
            members[node.name] = []
            if not is_setter and not is_operator:
                members[node.name] = _parameters(Definition(owner.module, node))
            if node.name in ("__init__", "__post_init__"):
                members |= {name: [] for name in _attributes_set_by(node)}
        elif isinstance(node, ast.AnnAssign):
            members[ast.unparse(node.target)] = []
        elif isinstance(node, ast.Assign):
            members |= {ast.unparse(target): [] for target in node.targets}
    return members


def _attributes_set_by(function: ast.AST) -> Iterator[str]:
    for node in ast.walk(function):
        is_assigned = isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)
        if is_assigned and ast.unparse(node.value) == "self":
            yield node.attr


def _parameters(function: Definition) -> list[str]:
    """The keys of `**options: Unpack[Options]` count as keywords."""
    arguments = function.node.args
    by_place = [
        each.arg for each in arguments.posonlyargs + arguments.args if each.arg not in ("self", "cls")
    ]
    keywords = [each.arg for each in arguments.kwonlyargs]
    annotation = arguments.kwarg and arguments.kwarg.annotation
    if isinstance(annotation, ast.Subscript):
        options = _named_by(function.module, annotation.slice)
        keywords += _members(options) if options else []
    return [*by_place, "*", *keywords] if keywords else by_place


def main() -> None:
    surface = listed()
    for name, parameters in found().items():
        if not broken_calls(surface.get(name, []), parameters):
            surface[name] = parameters
    lines = []
    for name in sorted(surface, key=lambda name: name.replace(":", " ").replace(".", "!")):
        member = name.partition(":")[2].partition(".")[2]
        lines.append(" ".join((f"  .{member}" if member else name, *surface[name])))
    LIST.write_text(HEADER + "\n".join(lines) + "\n", encoding="utf-8")


if __name__ == "__main__":
    main()
