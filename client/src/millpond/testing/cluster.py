"""A local cluster of real broker processes that run on loopback for the duration of a `with` block."""

from __future__ import annotations

import http.client
import shutil
import tempfile
import time
from collections.abc import Mapping, Sequence
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Self

from millpond._local.broker_config import check_broker_count, write_configs
from millpond._local.encryption import ca_certificate_path, set_up_tls
from millpond._local.process import BrokerProcess
from millpond._local.start import START_SECONDS_MAX, start_all, start_on_free_ports
from millpond._local.up.cluster_file import BROKERS_MAX
from millpond._local.wait import Steps, Wait, run_async, run_blocking
from millpond._platform import system
from millpond.wire.credentials import is_principal_name
from millpond.wire.durations import Duration, in_seconds
from millpond.wire.errors import (
    BrokerNotReady,
    ClusterUnavailable,
    InternalError,
    InvalidConfig,
    InvalidRequest,
    OperationTimeout,
)

if TYPE_CHECKING:
    from millpond.client import Client

STOP_SECONDS_MAX: Final = 30.0
"""How long a broker may take to stop, in addition to its own limits.stop_timeout_ms."""
STOP_TIMEOUT_MS: Final = 5_000
"""limits.stop_timeout_ms of these brokers. The default would hold up a test with an open stream too long."""
PROBE_SECONDS: Final = 0.02
"""Interval between readiness checks of a broker that answers but is not ready."""

_running: Final[dict[LocalCluster, str]] = {}
"""The open clusters with their addresses, to which the pytest plugin lets tests connect."""


class LocalCluster:
    """A cluster of real broker processes on the local machine, for tests.

    Use it in a `with` or `async with` block, which starts and stops the brokers. The brokers also exit when
    this process does, even if it is killed.

    Methods block, and starting or stopping a broker takes a second or two. In a coroutine, use the methods of
    `aio`, which do not block the event loop. Use a cluster from one thread only.

    Args:
        brokers: The number of brokers, from 1 to 7. Methods identify them by index, starting at 0.
        voters: The number of brokers, starting with the first, that vote on cluster metadata. None means all.
            The cluster works as long as a majority of the voters is running.
        data_dir: The directory for broker data. It is created if missing and kept afterward. None uses a
            temporary directory that is removed with the cluster.
        secure: Encrypt all connections with TLS, using certificates from the cluster's own certificate
            authority (CA). `client` trusts that CA automatically. For other programs, `ca` is the path to its
            certificate.
        config: Broker settings, such as `{"limits.batch_bytes_max": 1_000_000}`. The cluster sets broker IDs
            and addresses itself.

    Raises:
        InvalidConfig: `brokers` or `voters` is out of range.
        InvalidRequest: The operating system is not POSIX.
    """

    def __init__(
        self,
        brokers: int = 1,
        *,
        voters: int | None = None,
        data_dir: str | Path | None = None,
        secure: bool = False,
        config: Mapping[str, Any] | None = None,
    ) -> None:
        if not system.IS_POSIX:
            raise InvalidRequest(reason=system.NEEDS_POSIX.format("a local cluster"))
        if brokers < 1:
            raise InvalidConfig(key="brokers", reason=f"must be at least 1, not {brokers}")
        if brokers > BROKERS_MAX:
            reason = f"must be at most {BROKERS_MAX}, the limit of voters, not {brokers}"
            raise InvalidConfig(key="brokers", reason=reason)
        if voters is not None and not 1 <= voters <= brokers:
            raise InvalidConfig(
                key="voters", reason=f"must be from 1 to the number of brokers, {brokers}, not {voters}"
            )
        self._count = brokers
        self._voters = voters
        self._is_encrypted = secure
        self._given_dir = None if data_dir is None else Path(data_dir)
        self._config = {"limits.stop_timeout_ms": STOP_TIMEOUT_MS, **(config or {})}
        self._directory: Path | None = None
        self._brokers: list[BrokerProcess] = []
        self._tenant_token: str | None = None
        """The token of the test that has the fixture `millpond_tenant`, while that test runs."""

    # --- the block ------------------------------------------------------------------------------------

    def __enter__(self) -> Self:
        run_blocking(self._open())
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        run_blocking(self._close(failing=error is not None))

    async def __aenter__(self) -> Self:
        await run_async(self._open())
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await run_async(self._close(failing=error is not None))

    # --- reaching it ----------------------------------------------------------------------------------

    @property
    def bootstrap(self) -> str:
        """The comma-separated `host:port` addresses of all brokers, for `millpond.connect`.

        The addresses stay the same until the cluster is closed.
        """
        return ",".join(str(broker.ready["client"]) for broker in self._brokers_if_open())

    def http_address(self, i: int = 0) -> str:
        """Return the `host:port` at which a broker serves `/metrics`, `/healthz` and `/readyz`.

        Args:
            i: The broker's index, starting at 0.
        """
        return str(self._broker(i).ready["http"])

    @property
    def data_dir(self) -> Path:
        """The directory that contains the brokers' files: `broker-1/data`, `broker-1/log` and so on.

        Subdirectories are named by broker ID, which is the index plus 1.
        """
        self._brokers_if_open()
        assert self._directory is not None, "an open cluster has a directory"
        return self._directory

    @property
    def ca(self) -> str | None:
        """The path to the CA certificate that clients must trust, or None if the cluster is not `secure`."""
        return str(ca_certificate_path(self.data_dir)) if self._is_encrypted else None

    @property
    def admin_token(self) -> str | None:
        """An administrator's token if `config` enables `security.required`, and otherwise None."""
        self._brokers_if_open()
        return self._token_file(1).read_text(encoding="ascii").strip() if self._has_admin_token else None

    @property
    def _has_admin_token(self) -> bool:
        names = self._config.get("security.administrators", ("admin",))
        return bool(self._config.get("security.required")) and any(map(is_principal_name, names))

    def _token_file(self, broker_id: int) -> Path:
        assert self._directory is not None, "it has been chosen"
        return self._directory / f"broker-{broker_id}" / "data" / "admin-token"

    def client(self, **options: Any) -> Client:
        """Create an asyncio client for this cluster.

        This calls `millpond.connect(cluster.bootstrap, **options)`. If the cluster requires authentication,
        the client connects as an administrator unless you pass `token` or `user`.

        Args:
            **options: Keyword arguments for `millpond.connect`.

        Returns:
            The client. Await it, or use it in an `async with` block.
        """
        made: Client = import_module("millpond.client").connect(
            self.bootstrap, **self._with_credentials(options)
        )
        return made

    def sync_client(self, **options: Any) -> Any:
        """Create a synchronous client for this cluster, for tests without an event loop.

        This calls `millpond.sync.connect(cluster.bootstrap, **options)`. If the cluster requires
        authentication, the client connects as an administrator unless you pass `token` or `user`.

        Args:
            **options: Keyword arguments for `millpond.sync.connect`.
        """
        return import_module("millpond.sync").connect(self.bootstrap, **self._with_credentials(options))

    def _with_credentials(self, options: dict[str, Any]) -> dict[str, Any]:
        """Add this cluster's settings, so that the client does not use another's from the environment."""
        if self._is_encrypted:
            options = {"ca": self.ca, **options}
        elif not ("tls.certificate" in self._config or {"ca", "certificate", "key"} & options.keys()):
            options = {"tls": False, **options}
        if {"token", "token_file", "user"} & options.keys():
            return options
        own = self.admin_token if self._config.get("security.required") else ""
        return {"token": self._tenant_token or own, **options}

    def _variables(self) -> dict[str, str | None]:
        """Return the environment variables of a client. A token file yields to a test's `MILLPOND_TOKEN`."""
        if self._tenant_token is not None:
            return {"MILLPOND_BOOTSTRAP": self.bootstrap, "MILLPOND_TOKEN": self._tenant_token}
        return {
            "MILLPOND_BOOTSTRAP": self.bootstrap,
            "MILLPOND_CA": self.ca,
            "MILLPOND_TOKEN_FILE": str(self._token_file(1)) if self._has_admin_token else None,
        }

    # --- controlling brokers --------------------------------------------------------------------------

    @property
    def aio(self) -> AsyncOperations:
        """Async versions of `stop`, `restart` and `wait_ready`, which do not block the event loop."""
        return AsyncOperations(self)

    def kill(self, i: int) -> None:
        """Kill a broker with SIGKILL and wait until it has exited.

        Does nothing if the broker is not running.

        Args:
            i: The broker's index, starting at 0.
        """
        self._broker(i).kill()

    def pause(self, i: int) -> None:
        """Suspend a broker with SIGSTOP. Its connections stay open.

        Args:
            i: The broker's index, starting at 0.

        Raises:
            InvalidRequest: The broker is not running.
        """
        self._broker(i).pause()

    def resume(self, i: int) -> None:
        """Resume a paused broker with SIGCONT.

        Args:
            i: The broker's index, starting at 0.

        Raises:
            InvalidRequest: The broker is not running.
        """
        self._broker(i).resume()

    def stop(self, i: int) -> None:
        """Stop a broker with SIGTERM and wait until it has exited.

        Does nothing if the broker is not running.

        Args:
            i: The broker's index, starting at 0.

        Raises:
            InternalError: The broker exited with a status other than 0.
            OperationTimeout: The broker did not exit in time and was killed.
        """
        run_blocking(self._stop(self._broker(i)))

    def restart(self, i: int, *others: int) -> None:
        """Restart one or more brokers and wait until they are ready.

        A running broker is stopped cleanly first, and a stopped one is simply started. Brokers keep their
        files and ports.

        If half or more of the voters are down, restart them in a single call, because no broker becomes ready
        without a majority.

        Args:
            i: The broker's index, starting at 0.
            *others: Indexes of other brokers to restart at the same time.
        """
        run_blocking(self._restart([self._broker(each) for each in (i, *others)]))

    def wait_ready(self, timeout: Duration = START_SECONDS_MAX) -> None:
        """Wait until every broker reports that it is ready.

        Opening the cluster and `restart` already wait for readiness.

        Args:
            timeout: Seconds to wait.

        Raises:
            OperationTimeout: A broker was not ready in time, for example because it is paused.
            BrokerNotReady: A broker is not running.
        """
        timeout = in_seconds(timeout)
        run_blocking(self._wait_ready(timeout))

    def leader(self, topic: str, partition: int = 0, *, timeout: Duration = 10.0) -> int | None:
        """Find the broker that leads a partition.

        Args:
            topic: The name of an existing topic.
            partition: The partition number.
            timeout: Total seconds to wait, divided among the running brokers.

        Returns:
            The leader's index, or None if the partition has no leader.

        Raises:
            UnknownTopic: The topic does not exist.
            UnknownPartition: The topic has no such partition.
            ClusterUnavailable: No broker responded.
            BrokerNotReady: No broker is running.
        """
        ask_leader = import_module("millpond._transport.admin.leader").ask_leader
        running = [broker for broker in self._brokers_if_open() if broker.pid is not None]
        if not running:
            raise BrokerNotReady(reason="no broker of the cluster is running")
        tried: dict[str, str] = {}
        for broker in sorted(running, key=lambda broker: broker.is_paused):  # paused ones cannot answer
            try:
                found: int | None = ask_leader(
                    broker.ready["client"],
                    topic,
                    partition,
                    in_seconds(timeout) / len(running),
                    self._tenant_token or self.admin_token,
                    ca=self.ca,
                )
            except ClusterUnavailable as error:
                tried |= error.tried
            else:
                return None if found is None else found - 1
        raise ClusterUnavailable(tried=tried)

    def logs(self, i: int) -> str:
        """Return the last MiB of a broker's log, including output from before any restarts.

        Args:
            i: The broker's index, starting at 0.

        Returns:
            The log text, with one JSON object per line.
        """
        return self._broker(i).log()

    # --- the work itself ------------------------------------------------------------------------------

    def _brokers_if_open(self) -> Sequence[BrokerProcess]:
        if not self._brokers:
            raise InvalidRequest(reason="the cluster is not open; enter it with `with` or `async with`")
        return self._brokers

    def _broker(self, i: int) -> BrokerProcess:
        brokers = self._brokers_if_open()
        if not 0 <= i < len(brokers):
            raise InvalidRequest(
                reason=f"there is no broker {i}; brokers are numbered from 0 to {len(brokers) - 1}"
            )
        return brokers[i]

    def _open(self) -> Steps[None]:
        if self._brokers:
            raise InvalidRequest(reason="the cluster is already open")
        if find_spec("pysyncobj") is None:
            raise ModuleNotFoundError(
                "a local cluster needs the broker extra: pip install 'millpond[broker]'"
            )
        if self._given_dir is None:
            self._directory = Path(tempfile.mkdtemp(prefix="millpond-"))
        else:
            self._directory = self._given_dir.absolute()
        check_broker_count(self._directory, self._count, self._voters)
        brokers = [self._new_broker_process(number) for number in range(self._count)]
        try:
            yield from self._first_start(brokers)
            yield from self._wait_for_admin_tokens()
        except BaseException:  # also after an interrupt, no process or file must remain
            for broker in brokers:
                broker.kill()
            self._remove_directory()
            raise
        self._brokers = brokers
        _running[self] = self.bootstrap

    def _wait_for_admin_tokens(self) -> Steps[None]:
        """Wait for each broker's admin token file. A broker can become ready before it has written one."""
        until = time.monotonic() + START_SECONDS_MAX
        while self._has_admin_token and not all(
            self._token_file(number + 1).exists() for number in range(self._count)
        ):
            if time.monotonic() >= until:
                raise OperationTimeout(
                    what="waiting for the token of an administrator", timeout=START_SECONDS_MAX
                )
            yield Wait(None, time.monotonic() + PROBE_SECONDS)

    def _new_broker_process(self, number: int) -> BrokerProcess:
        assert self._directory is not None, "it has been chosen"
        home = self._directory / f"broker-{number + 1}"
        return BrokerProcess(number, home / "broker.toml", home / "log")

    def _configure(self, directory: Path) -> None:
        """Write the brokers' configuration files, with ports that were free a moment ago."""
        encrypted = set_up_tls(directory) if self._is_encrypted else {}
        write_configs(directory, self._count, self._config | encrypted, self._voters)

    def _first_start(self, brokers: Sequence[BrokerProcess]) -> Steps[None]:
        """Start all brokers at the same time, since each waits for the others."""
        assert self._directory is not None, "it has been chosen"
        directory = self._directory
        yield from start_on_free_ports(brokers, lambda: self._configure(directory), START_SECONDS_MAX)

    def _stop(self, broker: BrokerProcess) -> Steps[None]:
        own_seconds = int(self._config["limits.stop_timeout_ms"]) / 1000
        status = yield from broker.stop(STOP_SECONDS_MAX + own_seconds)
        # SIGKILL is not a failure of the broker: the test may have killed it without using `kill`.
        if status and status != -system.KILL:
            tail = broker.log()[-2_000:]
            raise InternalError(reason=f"{broker} exited with status {status}; the end of its log:\n{tail}")

    def _restart(self, brokers: Sequence[BrokerProcess]) -> Steps[None]:
        yield from self._stop_all([broker for broker in brokers if broker.pid is not None])
        yield from start_all(brokers, START_SECONDS_MAX)

    def _stop_all(self, brokers: Sequence[BrokerProcess]) -> Steps[None]:
        """Stop these brokers at the same time. If several fail, raise the first failure."""
        for broker in brokers:
            broker.ask_to_stop()
        failure: Exception | None = None
        for broker in brokers:
            try:
                yield from self._stop(broker)
            except (InternalError, OperationTimeout) as error:
                failure = failure or error
        if failure is not None:
            raise failure

    def _wait_ready(self, timeout: float) -> Steps[None]:
        until = time.monotonic() + timeout
        for broker in self._brokers_if_open():
            while not (yield from _probe_readiness(broker, until)):
                if time.monotonic() >= until:
                    raise OperationTimeout(what=f"waiting until {broker} is ready", timeout=timeout)
                yield Wait(None, min(until, time.monotonic() + PROBE_SECONDS))

    def _close(self, *, failing: bool) -> Steps[None]:
        """Stop every broker. Raise the failure of a broker unless the block is already `failing`."""
        brokers = self._brokers
        self._brokers = []
        _running.pop(self, None)
        try:
            yield from self._stop_all(brokers)
        except (InternalError, OperationTimeout):
            if not failing:
                raise
        finally:
            for broker in brokers:
                broker.kill()
            self._remove_directory()

    def _remove_directory(self) -> None:
        if self._given_dir is None and self._directory is not None:
            shutil.rmtree(self._directory, ignore_errors=True)
        self._directory = None


class AsyncOperations:
    """Async versions of a cluster's blocking methods, available as `LocalCluster.aio`."""

    def __init__(self, cluster: LocalCluster) -> None:
        self._cluster = cluster

    async def stop(self, i: int) -> None:
        """Stop a broker with SIGTERM and wait until it has exited.

        Does nothing if the broker is not running.

        Args:
            i: The broker's index, starting at 0.

        Raises:
            InternalError: The broker exited with a status other than 0.
            OperationTimeout: The broker did not exit in time and was killed.
        """
        await run_async(self._cluster._stop(self._cluster._broker(i)))  # noqa: SLF001 - part of the cluster

    async def restart(self, i: int, *others: int) -> None:
        """Restart one or more brokers and wait until they are ready.

        A running broker is stopped cleanly first, and a stopped one is simply started. Brokers keep their
        files and ports.

        If half or more of the voters are down, restart them in a single call, because no broker becomes ready
        without a majority.

        Args:
            i: The broker's index, starting at 0.
            *others: Indexes of other brokers to restart at the same time.
        """
        brokers = [self._cluster._broker(each) for each in (i, *others)]  # noqa: SLF001 - as above
        await run_async(self._cluster._restart(brokers))  # noqa: SLF001 - as above

    async def wait_ready(self, timeout: Duration = START_SECONDS_MAX) -> None:
        """Wait until every broker reports that it is ready.

        Opening the cluster and `restart` already wait for readiness.

        Args:
            timeout: Seconds to wait.

        Raises:
            OperationTimeout: A broker was not ready in time, for example because it is paused.
            BrokerNotReady: A broker is not running.
        """
        timeout = in_seconds(timeout)
        await run_async(self._cluster._wait_ready(timeout))  # noqa: SLF001 - as above


def _probe_readiness(broker: BrokerProcess, until: float) -> Steps[bool]:
    """Whether the broker reports on its HTTP port that it is ready. False if it does not answer in time."""
    if broker.pid is None:
        raise BrokerNotReady(reason=f"{broker} is not running")
    # The kernel accepts connections even for a paused process: neither of these calls waits for the broker.
    connection = http.client.HTTPConnection(broker.ready["http"], timeout=5)
    try:
        connection.request("GET", "/readyz", headers={"Connection": "close"})
        if not (yield Wait(connection.sock.fileno(), until)):
            return False
        return connection.getresponse().status == http.client.OK
    except (OSError, http.client.HTTPException):
        return False  # the broker may be exiting; the next check finds out
    finally:
        connection.close()
