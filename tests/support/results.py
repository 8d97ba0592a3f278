"""The line with which a long run ends."""

from __future__ import annotations

from datetime import UTC, datetime

from deploy.version import version_of


def print_result(result: str) -> None:
    """Print the day, the tree's version and `result`. The version names the commit, if that is known."""
    print(f"{datetime.now(UTC):%F} {version_of()} {result}")
