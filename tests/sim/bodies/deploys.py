"""A release that renames, adds and removes calls of a generated body.

The added and removed calls stand before the body's nodes, and the body ignores their outcomes. So it has the
same result in both releases.
"""

from __future__ import annotations

from typing import NamedTuple

RENAMED = " renamed"
RIVALRIES = ("race", "group", "in_order", "first_error", "timeout")


class Deploy(NamedTuple):
    """The job meets it in the pass `first_pass`. It also moves each timeout into its helper function or out
    of it.
    """

    first_pass: int
    added: dict[str, str]
    """The kind of the new call before each of these nodes: "step", "sleep" or "child"."""
    removed: dict[str, str]
    """The same for the calls that only the first release makes."""
    renamed: frozenset[str] = frozenset()
    declares: str = "at the start"
    """Where the body calls `patched`: "at the start", "in place", or "once stopped" by a further release."""
    overlooks_renames: bool = False
    """Whether a release that is declared "once stopped" declares its other changes at the start."""
    renames_functions: bool = False

    def declarations(self, name, where):
        """Yield the arguments of `patched` for the changes at a node."""
        is_partial = self.overlooks_renames and (self.declares, where) == ("once stopped", "at the start")
        if where != self.declares and not is_partial:
            return
        if name in self.removed:
            yield {"old": f"removed before {name}"}
        if name in self.added:
            yield {"new": f"added before {name}"}
        if name in self.renamed and not is_partial:
            yield {"old": name, "new": name + RENAMED}

    @property
    def places(self):
        return sorted({*self.added, *self.removed, *self.renamed})


def random_deploy(body, random):
    """Change any places. A wait moves the ends of rivals, so a calm body with rivals only gets steps. So
    does a large body with threads, whose waits take real time.
    """
    places = list(_places(body.nodes, may_wait=True))
    kinds = [node.kind for node, _ in places]
    is_slow = "threads" in kinds and len(kinds) > 15
    only_steps = is_slow or (body.is_calm and any(kind in RIVALRIES for kind in kinds))

    def some_places():
        share = random.choice([0, 0.1, 0.4])
        return [place for place in places if random.random() < share]

    def calls():
        return {
            node.name: random.choice(["step", "sleep", "child"]) if may_wait and not only_steps else "step"
            for node, may_wait in some_places()
        }

    return Deploy(
        random.randint(2, 6),
        added=calls(),
        removed=calls(),
        renamed=frozenset(node.name for node, _ in some_places() if not node.parts),
        declares=random.choice(["at the start", "in place", "once stopped", "once stopped"]),
        renames_functions=random.random() < 0.5,
        overlooks_renames=random.random() < 0.5,
    )


def _places(nodes, *, may_wait):
    for node in nodes:
        yield node, may_wait
        for part in node.parts:
            yield from _places(part, may_wait=may_wait and node.kind not in RIVALRIES)
