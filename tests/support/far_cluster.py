"""A local cluster that all its clients reach over one link, which can be slow or cut: a standby far away."""

from __future__ import annotations

import re
from contextlib import AbstractContextManager, ExitStack
from pathlib import Path
from typing import Any

from millpond._local.wait import Steps
from millpond.testing import LocalCluster
from tests.support.network import Bytes, Network, _Processes, between


class _Clients(_Processes):
    """Takes every connection for one of the clients, which have one id in the network together."""

    def __init__(self, clients_id: int) -> None:
        super().__init__()
        self._clients_id = clients_id

    def holds(self, from_port: int, to_port: int) -> int:
        return self._clients_id


class FarCluster(LocalCluster):
    """Its brokers reach each other directly, and tell clients the addresses of the `link`."""

    def __init__(self, brokers: int, *, round_trip_s: float = 0.0, **options: Any) -> None:
        super().__init__(brokers, **options)
        self._ids = range(1, brokers + 1)
        self._clients_id = brokers + 1
        self._held = ExitStack()
        self.link = Network(brokers + 1, _Clients(self._clients_id))
        self.link.delay_seconds = round_trip_s / 2

    @property
    def bootstrap(self) -> str:
        return ",".join(self.link.addresses[broker] for broker in self._ids)

    def cut_off(self) -> AbstractContextManager[None]:
        """Drop all bytes from and to clients during the block. Their connections break at its end."""
        return self.link.without(between([self._clients_id], self._ids), Bytes.LOST)

    def _configure(self, directory: Path) -> None:
        super()._configure(directory)
        for broker in self._ids:
            path = directory / f"broker-{broker}" / "broker.toml"
            text = path.read_text(encoding="utf-8")
            listen = re.search(r'^"listen" = "(.*)"$', text, re.MULTILINE)  # the first is for clients
            assert listen is not None
            self.link.targets[broker] = listen[1]
            advertise = f'"advertise" = "{self.link.addresses[broker]}"'
            direct_port = f'"direct_port" = {self.link.direct_ports[broker]}'
            path.write_text(text.replace(listen[0], f"{listen[0]}\n{advertise}\n{direct_port}"))

    def _open(self) -> Steps[None]:
        with ExitStack() as held:
            held.enter_context(self.link)
            yield from super()._open()
            self._held = held.pop_all()

    def _close(self, *, failing: bool) -> Steps[None]:
        with self._held:
            yield from super()._close(failing=failing)
