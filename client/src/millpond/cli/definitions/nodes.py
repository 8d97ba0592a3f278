"""Walks a YAML document, and collects mistakes with their places.

Every scalar is taken as the text that stands there, so a topic named `no` or `1.10` keeps its name.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from difflib import get_close_matches
from typing import Any, Final, NamedTuple

import yaml

from millpond.wire.errors import InvalidConfig, InvalidRequest, MillpondError

VALUES_MAX: Final = 1_000_000
"""The most keys and values that a file may have. This also bounds the number of nodes that are visited, since
with aliases a small file could expand to billions.
"""
DEPTH_MAX: Final = 400
"""How deeply lists and mappings may be nested. The scanner's work for each value grows with its depth."""
_NULL: Final = "tag:yaml.org,2002:null"
_NO_BREAK_SPACE: Final = re.compile(r"(?:^ *-?|:)\xa0", re.MULTILINE)
"""Finds a no-break space where YAML needs an ordinary one, as in text that was copied from a web page."""
_MERGE: Final = "tag:yaml.org,2002:merge"


class Place(NamedTuple):
    """Where something stands in the file: its line, and the keys that lead to it."""

    line: int
    path: tuple[str, ...] = ()


class Mistake(NamedTuple):
    """What is wrong, and where."""

    place: Place
    reason: str


class Unreadable(ValueError):
    """The document has a mistake after which nothing more can be read."""

    def __init__(self, line: int, reason: str) -> None:
        super().__init__(reason)
        self.mistake: Final = Mistake(Place(line), reason)


class Value(NamedTuple):
    """A node of the document, with the place of its key."""

    place: Place
    node: yaml.Node


def reason_of(error: ValueError | MillpondError, place: Place) -> str:
    """Return the text of an error. The setting's key is left out if the place already ends with it."""
    if isinstance(error, InvalidConfig) and place.path[-1:] == (error.key,):
        return error.reason
    return error.reason if isinstance(error, InvalidRequest) else str(error)


class _Loader(yaml.SafeLoader):
    """Lets all nodes of a line share one mark (PyYAML's position), to save memory. With its own start and end
    marks, a node would be three times as large.
    """

    _mark: Any = None

    def get_event(self) -> Any:
        event = super().get_event()  # type: ignore[no-untyped-call]  # the library's
        if self._mark is None or self._mark.line != event.start_mark.line:
            self._mark = event.start_mark
        event.start_mark = event.end_mark = self._mark
        return event


def _check_size(text: str) -> None:
    """Raise Unreadable if the text has too many values, before any is built. Raises YAMLError."""
    if yaml.__with_libyaml__:
        # libyaml is twenty times as fast, but refuses some texts that the Python loader accepts.
        with suppress(yaml.YAMLError, UnicodeError):
            _count_values(yaml.parse(text, yaml.CSafeLoader))
            return
    _count_values(yaml.parse(text, yaml.SafeLoader))


def _count_values(events: Iterable[Any]) -> None:
    values = depth = 0
    for event in events:
        if isinstance(event, yaml.NodeEvent):
            values += 1
        if isinstance(event, yaml.CollectionStartEvent):
            depth += 1
        elif isinstance(event, yaml.CollectionEndEvent):
            depth -= 1
        if values > VALUES_MAX:
            raise Unreadable(event.start_mark.line + 1, f"has more than {VALUES_MAX:,} keys and values")
        if depth > DEPTH_MAX:
            raise Unreadable(1, "is nested too deeply")


def _is_about_alias(error: yaml.MarkedYAMLError, text: str) -> bool:
    """Whether the parser has taken a `*` for the start of an alias."""
    if error.context_mark is None:
        return isinstance(error, yaml.composer.ComposerError)  # its other errors name a second place
    return isinstance(error, yaml.scanner.ScannerError) and text.startswith("*", error.context_mark.index)


def document_of(text: str) -> Value:
    """Parse the text. Raises Unreadable."""
    try:
        _check_size(text)
        node = yaml.compose(text, _Loader)
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark or error.context_mark
        reason = ", ".join(filter(None, (error.context, error.problem)))
        if _is_about_alias(error, text):
            reason += "; put a name that begins with * in quotes"
        elif isinstance(error, yaml.scanner.ScannerError) and mark and text.startswith("\t", mark.index):
            reason = "a tab; use spaces"
        line = mark.line + 1 if mark else 1
        if found := _NO_BREAK_SPACE.search("\n".join(text.split("\n")[:line])):
            line = text.count("\n", 0, found.end()) + 1
            reason = "a no-break space; use an ordinary one"
        raise Unreadable(line, f"not valid YAML: {reason}") from None
    except yaml.reader.ReaderError as error:
        line = text.count("\n", 0, error.position) + 1
        raise Unreadable(line, f"has the control character {chr(error.character)!a}") from None
    except RecursionError:
        raise Unreadable(1, "is nested too deeply") from None
    if node is None or node.tag == _NULL:
        raise Unreadable(1, "is empty")
    return Value(Place(node.start_mark.line + 1), node)


class Walker:
    """Reads the nodes of one document. An invalid node is recorded in `mistakes`, and skipped."""

    def __init__(self) -> None:
        self.mistakes: list[Mistake] = []
        self._left = VALUES_MAX

    @contextmanager
    def at(self, place: Place) -> Iterator[None]:
        """Record an error of the block as a mistake at this place."""
        try:
            yield
        except Unreadable:
            raise
        except (ValueError, MillpondError) as error:
            self.mistakes.append(Mistake(place, reason_of(error, place)))

    def text(self, value: Value) -> str:
        """Return a scalar. Raises ValueError."""
        node = value.node
        if not isinstance(node, yaml.ScalarNode):
            raise ValueError("takes a single value, and neither a list nor `name: value`")  # noqa: TRY004 - input
        if node.tag == _NULL and not node.value:
            raise ValueError("has no value")
        if not node.tag.startswith("tag:yaml.org,2002:"):
            raise ValueError(f"has the tag {node.tag}, which means nothing here")
        try:  # JSON writes characters beyond U+FFFF as two escapes
            return str(node.value).encode("utf-16", "surrogatepass").decode("utf-16")
        except UnicodeError:
            raise ValueError("is not valid Unicode") from None

    def items(self, value: Value, example: str) -> list[Value]:
        """Return the items of a list."""
        if not isinstance(value.node, yaml.SequenceNode):
            if value.node.tag != _NULL:
                self.mistakes.append(Mistake(value.place, f"takes a list, such as {example}"))
            return []
        self._count(value)
        return [Value(Place(node.start_mark.line + 1, value.place.path), node) for node in value.node.value]

    def entries(self, value: Value, known: Collection[str] | None = None) -> dict[str, Value]:
        """Return the entries of a mapping, including those that `<<` merges in. If `known` is given, any
        other key is a mistake.
        """
        if not isinstance(value.node, yaml.MappingNode):
            if value.node.tag != _NULL:
                self.mistakes.append(Mistake(value.place, "takes lines of the form `name: value`"))
            return {}
        self._count(value)
        found: dict[str, Value] = {}
        merged: dict[str, Value] = {}
        for key, node in value.node.value:
            line = key.start_mark.line + 1
            if key.tag == _MERGE:
                for each in node.value if isinstance(node, yaml.SequenceNode) else [node]:
                    merged = self.entries(Value(Place(line, value.place.path), each), known) | merged
                continue
            with self.at(Place(line, value.place.path)):
                name = self.text(Value(value.place, key))
                place = Place(line, (*value.place.path, name))
                if name in found:
                    self.mistakes.append(Mistake(place, f"is also in line {found[name].place.line}"))
                elif known is not None and name not in known:
                    self.refuse_unknown(place, known)
                else:
                    found[name] = Value(place, node)
        return merged | found

    def refuse_unknown(self, place: Place, known: Collection[str]) -> None:
        """Record the mistake that the last key of `place` is not among the `known` keys."""
        close = get_close_matches(place.path[-1], known, n=1, cutoff=0.7)
        advice = f"did you mean {close[0]}?" if close else f"use {', '.join(known)}"
        self.mistakes.append(Mistake(place, f"is not known here; {advice}"))

    def _count(self, value: Value) -> None:
        """Count the children of a list or mapping as visited. Raises Unreadable beyond `VALUES_MAX`."""
        self._left -= 1 + len(value.node.value)
        if self._left < 0:
            raise Unreadable(value.place.line, f"has more than {VALUES_MAX:,} values, with its aliases")
