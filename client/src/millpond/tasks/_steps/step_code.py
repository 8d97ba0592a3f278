"""Reads the code of a step's function, to learn which strings it has and which attributes it uses."""

from __future__ import annotations

import dis
import inspect
from functools import lru_cache, partial
from types import CodeType, FunctionType
from typing import Any, Final

from millpond.tasks._steps.change_format import mark_of

_READS: Final = {*dis.hasname, *dis.hasconst}
"""The instructions that name an attribute, also as the string that `getattr` gets."""


def literals_of(call: partial[Any], holders: list[object], mark: int) -> set[str]:
    """Return the strings with this mark in the code of a step's function, and of these objects' classes."""
    bases = (base for holder in holders for base in type(holder).__mro__)
    members = (it for base in bases for it in vars(base).values() if type(it) is FunctionType)
    functions: list[Any] = [call.func, *members]
    found = [getattr(inspect.unwrap(it), "__code__", None) for it in functions]
    for it in found:  # which grows
        found += it.co_consts if type(it) is CodeType else ()
    return {it for it in found if type(it) is str and mark_of(it) == mark}


@lru_cache(maxsize=1000)
def only_assigned(kind: type, method: FunctionType) -> set[str]:
    """Return the attributes that a method assigns and never reads, also through its class's other methods."""
    members = {name: it for base in reversed(kind.__mro__) for name, it in vars(base).items()}
    assigned, read = set[str](), set[str]()
    codes = [_code_of(method)]
    for code in codes:  # which grows
        for instruction in dis.get_instructions(code) if code else ():
            name = instruction.argval
            if instruction.opname == "STORE_ATTR":
                assigned.add(name)
            elif type(name) is CodeType:
                codes.append(name)
            elif type(name) is str and instruction.opcode in _READS and name not in read:
                read.add(name)
                codes.append(_code_of(members.get(name)))
    return assigned - read


def _code_of(member: Any) -> CodeType | None:
    function = member.fget if isinstance(member, property) else member
    return getattr(inspect.unwrap(function), "__code__", None) if type(function) is FunctionType else None
