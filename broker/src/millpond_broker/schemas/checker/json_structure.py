"""Compares two JSON Schemas part by part, following their local references.

The library cannot compare most schemas with references, such as those of nested models. This comparison
handles objects, arrays and `anyOf`, and leaves the other parts to the library.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

STEPS_MAX: Final = 20_000
"""How many pairs of parts are compared before the schemas count as incompatible."""

_DEFINITIONS: Final = "#/$defs/"
_ANNOTATIONS: Final = frozenset("$defs $schema default deprecated description examples title".split())
_OBJECT: Final = frozenset(("type", "properties", "required", "additionalProperties"))
_ARRAY: Final = frozenset(("type", "items", "minItems", "maxItems", "uniqueItems"))
_UNCHECKED_FORMATS: Final = ("base64", "binary", "decimal", "fraction", "password", "path")
"""Formats that msgspec and Pydantic write, and validators ignore."""

_Path = frozenset[tuple[int, int]]
"""The pairs that are being compared. A recursive schema meets one again, and assumes that it holds."""


class Structure:
    """Compares the parts of two documents. `covers_leaf` compares the parts that this class cannot split."""

    def __init__(self, new: Any, old: Any, covers_leaf: Callable[[Any, Any], bool]) -> None:
        self._new_root = new
        self._old_root = old
        self._covers_leaf = covers_leaf
        self._steps_left = STEPS_MAX

    def covers(self, new: Any, old: Any, path: _Path = frozenset()) -> bool:
        """Whether the part `new` certainly accepts every value that the part `old` accepts."""
        new, old = _resolved(new, self._new_root), _resolved(old, self._old_root)
        self._steps_left -= 1
        if new is True or old is False or (id(new), id(old)) in path:
            return True
        if self._steps_left < 0 or not isinstance(new, dict) or not isinstance(old, dict):
            return False
        path |= {(id(new), id(old))}
        ours, theirs = _assertions(new), _assertions(old)
        if theirs.keys() == {"anyOf"}:
            return all(self.covers(new, branch, path) for branch in old["anyOf"])
        if ours.keys() == {"anyOf"} and any(self.covers(branch, old, path) for branch in new["anyOf"]):
            return True
        if ours.get("type") == theirs.get("type") == "object" and _OBJECT.issuperset({*ours, *theirs}):
            return self._covers_object(ours, theirs, path)
        if ours.get("type") == theirs.get("type") == "array" and _ARRAY.issuperset({*ours, *theirs}):
            new_items, old_items = ours.pop("items", True), theirs.pop("items", True)
            return self._covers_leaf(ours, theirs) and self.covers(new_items, old_items, path)
        return self._covers_leaf(ours, theirs)

    def _covers_object(self, new: dict[str, Any], old: dict[str, Any], path: _Path) -> bool:
        ours, theirs = new.get("properties", {}), old.get("properties", {})
        our_others, their_others = (each.get("additionalProperties", True) for each in (new, old))
        return (
            set(new.get("required", ())) <= set(old.get("required", ()))
            and self.covers(our_others, their_others, path)
            and all(
                self.covers(ours.get(name, our_others), theirs.get(name, their_others), path)
                for name in ours | theirs
            )
        )


def _assertions(part: dict[str, Any]) -> dict[str, Any]:
    """Return a part without the keywords that restrict no value."""
    kept = {keyword: value for keyword, value in part.items() if keyword not in _ANNOTATIONS}
    if kept.get("format") in _UNCHECKED_FORMATS:
        del kept["format"]
    return kept


def _resolved(part: Any, root: Any) -> Any:
    """Return the definition that a part refers to, if it is only such a reference."""
    if not isinstance(part, dict) or _assertions(part).keys() != {"$ref"}:
        return part
    prefix, name = part["$ref"][: len(_DEFINITIONS)], part["$ref"][len(_DEFINITIONS) :]
    return root.get("$defs", {}).get(name, part) if prefix == _DEFINITIONS else part
