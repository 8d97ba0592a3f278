"""Real brokers that advertise addresses other than those at which they listen."""

import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

from millpond._local import broker_config
from millpond.testing import LocalCluster


class MisadvertisedCluster(LocalCluster):
    """`bootstrap` has the addresses at which the brokers listen, and `advertise` returns what they report."""

    def __init__(self, brokers: int, advertise: Callable[[], str], **options: Any) -> None:
        super().__init__(brokers, **options)
        self._advertise = advertise
        self.ports: dict[int, int] = {}

    @property
    def bootstrap(self) -> str:
        return ",".join(f"localhost:{port}" for port in self.ports.values())

    def target(self, broker: int) -> tuple[str, int]:
        return "127.0.0.1", self.ports[broker]

    def _configure(self, directory: Path) -> None:
        write = broker_config._write_config

        def with_advertise(path: Path, config: dict[str, Any]) -> None:
            self.ports[config["broker.id"]] = int(config["broker.listen"].rpartition(":")[2])
            write(path, config | {"broker.advertise": self._advertise()})

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(broker_config, "_write_config", with_advertise)
            super()._configure(directory)


@contextmanager
def dead_addresses() -> Iterator[Callable[..., str]]:
    """Yield a factory of loopback addresses that refuse connections or, if `is_silent`, never respond."""
    with ExitStack() as sockets:

        def new(is_silent: bool = False) -> str:
            bound = sockets.enter_context(socket.socket())
            bound.bind(("127.0.0.1", 0))
            if is_silent:
                bound.listen()
            return f"127.0.0.1:{bound.getsockname()[1]}"

        yield new
