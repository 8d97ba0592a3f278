"""The line with which a long run ends."""

from __future__ import annotations

import subprocess
from datetime import UTC, datetime


def print_result(result: str) -> None:
    """Print the day, the commit and `result`. The commit is marked as dirty if the tree differs from it."""
    git = ["git", "describe", "--always", "--dirty"]
    commit = subprocess.run(git, capture_output=True, text=True, check=False).stdout.strip() or "no-commit"
    print(f"{datetime.now(UTC):%F} {commit} {result}")
