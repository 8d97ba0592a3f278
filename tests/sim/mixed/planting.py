"""What a planted bug consists of. The bugs are in `mutants`."""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any
from unittest.mock import patch

from tests.sim.mixed.run import MixedReport, run
from tests.sim.mixed.scenarios import Scenario

Change = tuple[Any, str, Any]
"""A class or module, an attribute of it, and what is put there."""


@dataclass(frozen=True)
class Mutant:
    """A planted bug, and a scenario that makes it show.

    `anomalies`: the names by which it may be found. `found_by`: a seed that did.
    """

    name: str
    anomalies: tuple[str, ...]
    changes: tuple[Change, ...]
    scenario: Scenario
    found_by: int = 0

    def check_applies(self) -> None:
        """Fail if something that the bug replaces no longer exists."""
        for owner, attribute, _ in self.changes:
            assert hasattr(owner, attribute), f"{owner} has no {attribute}"

    def run(self, seed: int) -> MixedReport:
        """One seed of its scenario."""
        with ExitStack() as stack:
            for change in self.changes:
                stack.enter_context(patch.object(*change))
            return run(self.scenario(seed))


def around(owner: Any, attribute: str, wrong: Any) -> Change:
    """`wrong` is called in place of a function, and gets that before its arguments."""
    original = getattr(owner, attribute)
    return owner, attribute, lambda *arguments, **options: wrong(original, *arguments, **options)
