"""Tells a test's cluster from a real one. It imports only the standard library, as `_environment` needs."""

from __future__ import annotations

import re
import sys


def is_of_tests(address: str | None) -> bool:
    """Whether an address belongs to a running `LocalCluster`."""
    running = getattr(sys.modules.get("millpond.testing.cluster"), "_running", {})
    ports = {each.rpartition(":")[2] for each in ",".join(running.values()).split(",")}
    found = [re.fullmatch(r"(?:127\.0\.0\.1|localhost):(\d+)", each) for each in (address or "").split(",")]
    return all(each and each[1] in ports for each in found)
