"""A broker that does on a signal what it otherwise does only after much load, which would hide the cost."""

from __future__ import annotations

import asyncio
import gc
import signal
import sys
from typing import Any, Final
from unittest.mock import patch
from weakref import WeakSet

from millpond_broker import app
from millpond_broker.coordinators.host import MachineHost
from millpond_broker.metadata.raft.compaction import Compaction

SNAPSHOT: Final = signal.SIGUSR1
COLLECT: Final = signal.SIGUSR2


def instances_of(kind: Any) -> WeakSet[Any]:
    """Return a set that gets each future instance of a class."""
    instances = WeakSet[Any]()
    initialize = kind.__init__

    def noting(self: Any, *arguments: Any, **options: Any) -> None:
        initialize(self, *arguments, **options)
        instances.add(self)

    kind.__init__ = noting
    return instances


def main() -> int:
    hosts, voters = instances_of(MachineHost), instances_of(Compaction)
    serve = app.serve

    def take_snapshots() -> None:
        for voter in voters:
            voter.request_snapshot()
        leading = [host for host in hosts if host.is_leading]
        for host in sorted(leading, key=lambda host: host.partition.log.size_bytes)[-1:]:
            host._event_bytes += 1 << 40
            host._may_need_snapshot.set()

    async def serve_with_signals(*arguments: Any, **options: Any) -> None:
        asyncio.get_running_loop().add_signal_handler(SNAPSHOT, take_snapshots)
        asyncio.get_running_loop().add_signal_handler(COLLECT, gc.collect)
        await serve(*arguments, **options)

    with patch.object(app, "serve", serve_with_signals):
        return app.main()


if __name__ == "__main__":
    sys.exit(main())
