"""Runs a local cluster for `millpond up`: starts, restarts and stops its brokers, and reports events.

One task per broker waits for its exit and restarts it as `Restarts` decides.
"""

from __future__ import annotations

import asyncio
import contextlib
import signal
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

from millpond._local.atomic_file import sync_directory
from millpond._local.broker_config import Addresses, write_configs
from millpond._local.encryption import ca_certificate_path, set_up_tls
from millpond._local.process import BrokerProcess, limit_settings_from_environment
from millpond._local.start import START_SECONDS_MAX, start_all, start_on_free_ports
from millpond._local.up.addresses import check_free, choose_addresses
from millpond._local.up.checks import (
    CONFIG,
    LOG,
    advice_for_lost_data,
    examine_directory,
    missing_broker_path,
    was_secure,
)
from millpond._local.up.cluster_file import ClusterRecord, write_record
from millpond._local.up.directory import locked_data_directory, running_broker_ids
from millpond._local.up.restarts import Restarts
from millpond._local.wait import run_async
from millpond.wire.errors import DirectoryInUse, InternalError, OperationTimeout

STOP_TIMEOUT_MS: Final = 5_000
"""limits.stop_timeout_ms of these brokers. The default is too long for a user at a terminal."""
STOP_SECONDS_MAX: Final = STOP_TIMEOUT_MS / 1000 + 10.0
"""How long all brokers together may take to stop before they are killed."""
FORMER_SECONDS_MAX: Final = STOP_SECONDS_MAX + 5.0
"""How long to wait for the brokers of a killed earlier run, which stop by themselves."""
FORMER_POLL_SECONDS: Final = 0.1
"""How often to check whether those earlier brokers have stopped, or whether the admin token exists."""
ADMIN_TOKEN: Final = "admin-token"  # noqa: S105 - the name of a file
"""The file in a broker's data directory with the token of an administrator."""

Tell = Callable[[str, Mapping[str, Any]], None]
"""Receives the name of an event and its fields."""


@dataclass(frozen=True, kw_only=True)
class SupervisorOptions:
    """The options of a local cluster.

    The caller has locked `directory`. `port` is the first broker's port for clients; 0 means free ports.
    `brokers` defaults to the existing number, or to three in a new directory.
    """

    directory: Path
    port: int
    brokers: int | None = None
    restart: bool = True
    secure: bool | None = None
    """Whether connections are encrypted, and clients need a token. By default, as when the directory was last
    used.
    """
    grow: bool = False
    """Whether an existing cluster with fewer than `brokers` gets further ones."""
    replace: int | None = None
    """A broker that starts without its lost data, and copies them from the others."""
    log_level: str | None = None
    """The brokers' `broker.log_level`, if it is not the default."""

    def examine(self) -> ClusterRecord:
        """Return the cluster that the directory is to have. Raises as `examine_directory`."""
        return examine_directory(self.directory, self.brokers, grow=self.grow, replace=self.replace)


def check(options: SupervisorOptions) -> None:
    """Check the directory, and the ports if the directory is new, before anything is written.

    Raises NotADataDirectory, UnsupportedFormat, InvalidConfig.
    """
    record = options.examine()
    if not options.directory.exists():
        check_free(choose_addresses(options.port, record), record)


class Supervisor:
    """Runs the brokers of one directory. Call `run` once, and `stop` in the same event loop."""

    def __init__(self, options: SupervisorOptions, tell: Tell) -> None:
        """Prepare the brokers without writing anything. Raises the errors of `check` about the directory."""
        self._options = options
        self._tell = tell
        # Absolute, so that the configuration files do not depend on the current directory.
        self._directory: Final = options.directory.absolute()
        self._record: ClusterRecord = options.examine()
        homes = {
            number: self._directory / f"broker-{number}" for number in range(1, self._record.brokers + 1)
        }
        self.logs: Final = {home.name: home / LOG for home in homes.values()}
        """The log files by broker name. They exist after the event `starting`."""
        limits = limit_settings_from_environment()
        self._brokers = [
            BrokerProcess(number, home / CONFIG, home / LOG, settings=limits)
            for number, home in homes.items()
        ]
        self._is_secure = (
            was_secure(self._directory, self._record) if options.secure is None else options.secure
        )
        self._is_started = False
        self._stopping = asyncio.Event()
        self._unclean: list[BrokerProcess] = []

    async def run(self) -> bool:
        """Start all brokers, and return when none is running any more. A cancellation kills them.

        Returns whether all stopped cleanly after a call of `stop`. Raises InvalidConfig for a port that is in
        use, DirectoryInUse if brokers of the directory are already running, InternalError if a broker exits
        while it starts, and OperationTimeout. No broker is running after an error.
        """
        try:
            if await self._start():
                self._record = self._record._replace(is_bootstrapped=True, joining=())
                write_record(self._directory, self._record)
                members = [
                    {**self._broker_event_fields(broker), "pid": broker.pid} for broker in self._brokers
                ]
                access = await self._wait_for_credential_files() if self._is_secure else {}
                self._tell("ready", {"bootstrap": self.bootstrap, "brokers": members, **access})
                async with asyncio.TaskGroup() as tasks:
                    for broker in self._brokers:
                        tasks.create_task(self._keep_running(broker), name=str(broker))
            else:
                await self._stop_launched_brokers()
        finally:
            for broker in self._brokers:
                broker.kill()
        return self._stopping.is_set() and not self._unclean

    @property
    def bootstrap(self) -> str:
        """The host:port of every broker that has been ready."""
        return ",".join(str(broker.ready["client"]) for broker in self._brokers if broker.ready)

    def stop(self) -> None:
        """Stop all brokers at the same time, so that they do not move leadership to each other.

        During the start this stops the brokers that have been launched.
        """
        self._stopping.set()
        if self._is_started:
            for broker in self._brokers:
                broker.ask_to_stop()

    # --- starting -------------------------------------------------------------------------------------

    async def _start(self) -> bool:
        """Start all brokers. Returns False if `stop` was called before they were ready."""
        await self._wait_for_previous_brokers()
        if self._stopping.is_set():
            return False
        self._save_addresses(self._choose_free_addresses())  # raises any error before anything is written
        for path in self.logs.values():
            path.parent.mkdir(exist_ok=True)
        sync_directory(self._directory)
        self._tell("starting", {"brokers": len(self._brokers), "data_dir": str(self._options.directory)})
        if not self._options.port:
            starts = start_on_free_ports(self._brokers, self._configure, is_stopping=self._stopping.is_set)
        else:
            self._configure()
            starts = start_all(self._brokers, is_stopping=self._stopping.is_set)
        are_ready = await run_async(starts)
        # If `stop` was called at the last moment, the brokers have not been signalled yet.
        self._is_started = are_ready and not self._stopping.is_set()
        return self._is_started

    async def _wait_for_previous_brokers(self) -> None:
        """Wait for the brokers of a killed earlier run, which stop by themselves but still use ports and
        data.
        """
        until = time.monotonic() + FORMER_SECONDS_MAX
        is_told = False
        while former := running_broker_ids(self._directory):
            if time.monotonic() >= until:
                whose = f"broker {former[0]} of an earlier run, which does not stop"
                raise DirectoryInUse(path=str(self._options.directory), holder=whose)
            if not is_told:
                is_told = True
                self._tell("waiting", {"brokers": former, "seconds_max": FORMER_SECONDS_MAX})
            if await self._wait_for_stop_request(FORMER_POLL_SECONDS):
                return
        if (data := locked_data_directory(self._directory)) is not None:
            raise DirectoryInUse(path=str(data), holder="a broker that was started separately")

    def _choose_free_addresses(self) -> list[Addresses]:
        options = replace(self._options, directory=self._directory, brokers=len(self._brokers))
        self._record = options.examine()  # the directory may have changed since it was last examined
        addresses = choose_addresses(self._options.port, self._record)
        check_free(addresses, self._record)
        return addresses

    def _configure(self) -> None:
        addresses = self._choose_free_addresses()
        self._save_addresses(addresses)
        config: dict[str, Any] = {"limits.stop_timeout_ms": STOP_TIMEOUT_MS}
        if self._options.log_level is not None:
            config["broker.log_level"] = self._options.log_level
        if self._is_secure:
            config |= {**set_up_tls(self._directory), "security.required": True}
        write_configs(
            self._directory, len(addresses), config, self._record.initial_voters, addresses=addresses
        )

    async def _wait_for_credential_files(self) -> dict[str, str]:
        """Wait for the admin token file, which may appear after the broker is ready. Return its path and that
        of the CA certificate.
        """
        token = self._directory / "broker-1" / "data" / ADMIN_TOKEN
        deadline = time.monotonic() + START_SECONDS_MAX
        while not token.exists() and not await self._wait_for_stop_request(FORMER_POLL_SECONDS):
            if time.monotonic() >= deadline:
                raise OperationTimeout(what=f"waiting for {token}", timeout=START_SECONDS_MAX)
        return {"ca": str(ca_certificate_path(self._directory)), "token_file": str(token)}

    def _save_addresses(self, addresses: Sequence[Addresses]) -> None:
        """Write the number of brokers and their addresses before any broker can have data."""
        peers = tuple(own.peer for own in addresses) if len(addresses) > 1 else ()
        self._record = self._record._replace(peers=peers, is_secure=self._is_secure)
        write_record(self._directory, self._record)

    async def _stop_launched_brokers(self) -> None:
        """Stop the brokers that were launched. Some may not be ready yet."""
        for broker in self._brokers:
            broker.ask_to_stop()
        for broker in self._brokers:
            status = await run_async(broker.ends())
            # A broker that does not handle signals yet has not opened any files, so this is a clean exit.
            self._on_broker_stopped(broker, None if status == -signal.SIGTERM else status)

    # --- restarting -----------------------------------------------------------------------------------

    async def _keep_running(self, broker: BrokerProcess) -> None:
        """Restart a ready broker whenever it exits, until it is stopped or given up, or has lost its data."""
        restarts = Restarts(self._options.restart)
        is_ready = True
        while True:
            since = time.monotonic()
            status = await run_async(broker.ends()) if is_ready else None
            if self._stopping.is_set():
                self._on_broker_stopped(broker, status)
                return
            lost = missing_broker_path(self._directory, broker.number, self._record)
            wait = None if lost else restarts.after(time.monotonic() - since if is_ready else 0.0)
            facts = {"broker": broker.number, "status": status, "restart_in_seconds": wait}
            self._tell("broker_ended" if is_ready else "broker_did_not_start", facts)
            if lost:
                advice = advice_for_lost_data(self._record)
                self._tell("broker_lost", {"broker": broker.number, "missing": lost, "advice": advice})
            if wait is None or await self._wait_for_stop_request(wait):
                return
            is_ready = await self._restart_broker(broker)
            if is_ready:
                self._tell("broker_ready", {**self._broker_event_fields(broker), "pid": broker.pid})

    async def _restart_broker(self, broker: BrokerProcess) -> bool:
        """Start a broker again. Returns whether it became ready; otherwise it is not running."""
        try:
            broker.launch()
            if await run_async(broker.wait_until_ready(time.monotonic() + START_SECONDS_MAX)):
                return True
            broker.kill_after_start_timeout(START_SECONDS_MAX)
        except (InternalError, OSError):  # OSError: no process or log file could be created
            pass
        return False

    async def _wait_for_stop_request(self, seconds: float) -> bool:
        """Wait up to `seconds` for a call of `stop`, and return whether it was called."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._stopping.wait()
        # Check the event itself, since `stop` may have been called just as the time was up.
        return self._stopping.is_set()

    def _on_broker_stopped(self, broker: BrokerProcess, status: int | None) -> None:
        if status:
            self._unclean.append(broker)
            self._tell("broker_failed_to_stop", {"broker": broker.number, "status": status})

    def _broker_event_fields(self, broker: BrokerProcess) -> dict[str, Any]:
        return {
            "broker": broker.number,
            **{name: broker.ready.get(name) for name in ("client", "peer", "http")},
        }


def describe_exit(status: int | None) -> str:
    """Describe how a process ended."""
    if status is None:
        return "exited"
    return f"was killed by signal {-status}" if status < 0 else f"exited with status {status}"
