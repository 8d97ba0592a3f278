"""Finds the subscriptions that a topic matches, and the topics that a filter matches, level by level."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, Generic, TypeVar

K = TypeVar("K")
V = TypeVar("V")


class _Node(Generic[K, V]):
    __slots__ = ("below", "held")

    def __init__(self) -> None:
        self.below: dict[str, _Node[K, V]] = {}
        self.held: dict[K, V] = {}


class FilterTree(Generic[K, V]):
    """Maps a topic filter and a key to a value, and finds the values whose filters match a topic."""

    def __init__(self) -> None:
        self._root: _Node[K, V] = _Node()

    def put(self, topic_filter: str, key: K, value: V) -> None:
        """Set the value for a filter and key."""
        node = self._root
        for level in topic_filter.split("/"):
            node = node.below.setdefault(level, _Node())
        node.held[key] = value

    def has(self, topic_filter: str, key: K) -> bool:
        """Whether there is a value for a filter and key."""
        node = self._root
        for level in topic_filter.split("/"):
            if level not in node.below:
                return False
            node = node.below[level]
        return key in node.held

    def remove(self, topic_filter: str, key: K) -> None:
        """Remove the value for a filter and key, if there is one."""
        path = []
        node = self._root
        for level in topic_filter.split("/"):
            if level not in node.below:
                return
            path.append((node, level))
            node = node.below[level]
        node.held.pop(key, None)
        for above, level in reversed(path):
            if above.below[level].held or above.below[level].below:
                return
            del above.below[level]

    def match(self, topic: str) -> Iterator[tuple[K, V]]:
        """Yield the keys and values of the filters that match this topic."""
        levels = topic.split("/")
        nodes = [self._root]
        # [MQTT-4.7.2-1] Wildcards at the beginning match no topic that begins with `$`.
        has_wildcards = not topic.startswith("$")
        for level in levels:
            following = []
            for node in nodes:
                below = node.below
                if has_wildcards:
                    if (rest := below.get("#")) is not None:
                        yield from rest.held.items()
                    if (one := below.get("+")) is not None:
                        following.append(one)
                if (same := below.get(level)) is not None:
                    following.append(same)
            if not following:
                return
            nodes = following
            has_wildcards = True
        for node in nodes:
            yield from node.held.items()
            if (rest := node.below.get("#")) is not None:  # `a/#` also matches `a`
                yield from rest.held.items()


class TopicTree:
    """A set of topics that is searched by filter."""

    _END: Final = "\0"
    """The key that marks a node as the end of a topic. No level can have this name."""

    def __init__(self) -> None:
        self._root: dict[str, dict[str, object]] = {}

    def add(self, topic: str) -> None:
        """Add a topic."""
        node = self._root
        for level in topic.split("/"):
            node = node.setdefault(level, {})  # type: ignore[assignment]  # a tree of dictionaries
        node[self._END] = {}

    def discard(self, topic: str) -> None:
        """Remove a topic, if it is there."""
        path = []
        node = self._root
        for level in (*topic.split("/"), self._END):
            if level not in node:
                return
            path.append((node, level))
            node = node[level]  # type: ignore[assignment]  # as above
        for above, level in reversed(path):
            if above[level]:
                return
            del above[level]

    def match(self, topic_filter: str) -> Iterator[str]:
        """Yield the topics that a valid filter matches."""
        yield from self._match_below(self._root, topic_filter.split("/"), 0, "")

    def _match_below(
        self, node: dict[str, dict[str, object]], wanted: list[str], at: int, path: str
    ) -> Iterator[str]:
        if at == len(wanted):
            if self._END in node:
                yield path[:-1]
            return
        want = wanted[at]
        if want == "#":
            yield from self._topics_below(node, path)
            return
        levels = [want] if want != "+" else list(node)
        for level in levels:
            if (
                level in node
                and level != self._END
                and not (want == "+" and not at and level.startswith("$"))
            ):
                below: dict[str, dict[str, object]] = node[level]  # type: ignore[assignment]  # as above
                yield from self._match_below(below, wanted, at + 1, f"{path}{level}/")

    def _topics_below(self, node: dict[str, dict[str, object]], path: str) -> Iterator[str]:
        for level in list(node):
            if level == self._END:
                yield path[:-1]
            elif path or not level.startswith("$"):
                below: dict[str, dict[str, object]] = node[level]  # type: ignore[assignment]  # as above
                yield from self._topics_below(below, f"{path}{level}/")
