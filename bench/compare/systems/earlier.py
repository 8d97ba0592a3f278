"""A yardstick: the brokers and the SDK of this product's last release."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path
from typing import Final

from bench.compare.settings import Setting
from bench.compare.system import Server, Skipped, System
from bench.compare.systems.ours import Millpond
from tests.upgrade.cluster import SOURCES, UpgradedCluster, unpack

COMMIT: Final = "6b4fd346"


def serve(directory: Path, setting: Setting, stack: ExitStack) -> Server:
    if not unpack(COMMIT, directory):
        raise Skipped(f"commit {COMMIT} is not in this clone")
    cluster = stack.enter_context(UpgradedCluster(directory, setting.nodes, directory / "data"))
    return Server({"bootstrap": cluster.bootstrap}, COMMIT, [str(directory / source) for source in SOURCES])


SYSTEM = System(serve, Millpond)
