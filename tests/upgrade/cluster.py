"""A cluster whose brokers run the code of an earlier commit, until they are told otherwise one by one."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from pathlib import Path

from millpond._local.process import COMMAND, BrokerProcess
from millpond.testing import LocalCluster
from millpond_broker.core.metadata.commands import HOLD_VARIABLE
from tests.support.history import SOURCES

PROGRAM = (
    "import os, sys; sys.path[:0] = {paths!r}; os.environ['PYTHONPATH'] = os.pathsep.join({paths!r});"
    "from millpond_broker.app import main; sys.exit(main())"
)
"""Runs an earlier broker, whose child processes run its own code too."""


class UpgradedCluster(LocalCluster):
    """A cluster whose brokers start with the code of an earlier commit.

    `code`: the directory with the source of the earlier commit.
    """

    def __init__(self, code: Path, brokers: int = 3, data_dir: Path | None = None) -> None:
        super().__init__(brokers=brokers, data_dir=data_dir)
        paths = [str(code / source) for source in SOURCES]
        self._old = (sys.executable, "-P", "-c", PROGRAM.format(paths=paths))
        self._commands: list[tuple[str, ...]] = [self._old] * brokers
        self.hold: int | None = None
        """The feature level at which brokers of either version are held from their next start on."""

    def _new_broker_process(self, number: int) -> BrokerProcess:
        assert self._directory is not None
        home = self._directory / f"broker-{number + 1}"
        settings = {HOLD_VARIABLE: str(self.hold or "")}
        return BrokerProcess(
            number, home / "broker.toml", home / "log", self._commands[number], settings=settings
        )

    async def upgrade(self, number: int, settings: Mapping[str, str | bool] | None = None) -> None:
        """Restart a broker with today's code and these settings of [tls]."""
        lines = (f"{key.removeprefix('tls.')} = {_text(value)}" for key, value in (settings or {}).items())
        await self._start_with(number, COMMAND, "[tls]", *lines)

    async def go_back(self, number: int) -> None:
        """Restart a broker with the code and the settings that it had."""
        await self._start_with(number, self._old)

    async def _start_with(self, number: int, command: tuple[str, ...], *settings: str) -> None:
        await self.aio.stop(number)
        config = self.data_dir / f"broker-{number + 1}" / "broker.toml"
        before = config.read_text().partition("\n[tls]\n")[0]
        config.write_text("\n".join((before, *settings, "")))
        self._commands[number] = command
        self._brokers[number] = self._new_broker_process(number)
        await self.aio.restart(number)


def _text(value: str | bool) -> str:
    return str(value).lower() if isinstance(value, bool) else f'"{value}"'
