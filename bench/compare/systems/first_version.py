"""A yardstick: the brokers of this product's first version, with today's SDK."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path

from bench.compare.settings import Setting
from bench.compare.system import Server, Skipped, System
from bench.compare.systems.ours import Sender
from tests.upgrade.cluster import FIRST, UpgradedCluster, unpack


def serve(directory: Path, setting: Setting, stack: ExitStack) -> Server:
    if not unpack(FIRST, directory):
        raise Skipped(f"commit {FIRST} is not in this clone")
    cluster = stack.enter_context(UpgradedCluster(directory, brokers=setting.nodes))
    return Server({"bootstrap": cluster.bootstrap}, FIRST)


SYSTEM = System(serve, Sender)
