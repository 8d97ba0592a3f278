"""A yardstick: the brokers and the SDK of the last release of this product."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path
from typing import Final

from bench.compare.settings import Setting
from bench.compare.system import Server, Skipped, System
from bench.compare.systems.ours import Millpond
from tests.support.history import RELEASED, SOURCES, NoHistory, extract_source

COMMIT: Final = RELEASED[-1]


def serve(directory: Path, setting: Setting, stack: ExitStack) -> Server:
    # Clients import this module with the earlier release on their path, and this import needs today's.
    from tests.upgrade.cluster import UpgradedCluster  # noqa: PLC0415 - see above

    try:
        extract_source(COMMIT, directory)
    except NoHistory as missing:
        raise Skipped(str(missing)) from None
    cluster = stack.enter_context(UpgradedCluster(directory, setting.nodes, directory / "data"))
    paths = [str(directory / source) for source in SOURCES]
    metrics = [cluster.http_address(node) for node in range(setting.nodes)]
    return Server(
        {"bootstrap": cluster.bootstrap, "source": paths[0]}, COMMIT, paths, metrics, is_direct=True
    )


SYSTEM = System(serve, Millpond)
