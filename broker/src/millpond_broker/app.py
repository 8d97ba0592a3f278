"""The broker process: reads the configuration, connects the parts, and stops on signals.

Only this module and the `*_setup` modules read the settings; each other part gets the options that it
declares.

`stopped` and the simulator build their brokers with `assemble`.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import json
import logging
import os
import resource
import signal
import sys
import uuid
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from millpond import __version__
from millpond._platform import systemd
from millpond._platform.allocator import keep_freed_memory
from millpond._platform.loading import loading
from millpond.wire.errors import BrokerNotReady, InvalidConfig, MillpondError
from millpond_broker.access.admin_token import read_first_token
from millpond_broker.broker import LOGS_AT_ONCE, ROLE, Broker
from millpond_broker.cluster.own_address import watch_own_address
from millpond_broker.cluster.survivors import check_paths
from millpond_broker.cluster.takeover import Alone, DryRunEnded
from millpond_broker.config import Config, load
from millpond_broker.config.address import Address, require_local
from millpond_broker.core.cluster.rollout import Rollout
from millpond_broker.core.metadata.image import MetadataImage
from millpond_broker.core.storage.batch_checks import AdmissionLimits
from millpond_broker.metadata.log import MetadataLogFailed
from millpond_broker.observe.http import HttpServer, Routes
from millpond_broker.observe.logs import configure, event
from millpond_broker.observe.loop_lag import measure_loop_lag
from millpond_broker.observe.metrics import BrokerMetrics, render
from millpond_broker.options import BrokerOptions
from millpond_broker.platforms import boot_id, can_signal_end, raise_descriptor_limit, share_thread_heaps
from millpond_broker.replication.cleaning_process import ProcessCleaning
from millpond_broker.replication.group_sync import SYNC_THREADS
from millpond_broker.replication.scrubber import ScrubOptions
from millpond_broker.rpc.encryption import Encryption
from millpond_broker.rpc.server import RpcOptions, RpcServer
from millpond_broker.serving.fetch import FetchLimits
from millpond_broker.serving.produce_backlog import ProduceLimits
from millpond_broker.storage.directory import refuse_new_inside_another
from millpond_broker.storage.files import Files, OsFiles, disk_bytes_of
from millpond_broker.storage.freeing import Freeing
from millpond_broker.storage.reserve import default_reserve_bytes
from millpond_broker.storage.space import WatchedFiles
from millpond_broker.storage.sync_pool import SyncPool
from millpond_broker.system import DiskThread, SystemClock
from millpond_broker.ticks import next_tick

if TYPE_CHECKING:
    from millpond_broker.cluster_setup import ClusterSetup
    from millpond_broker.tls_setup import TlsSetup

_log: Final = logging.getLogger(__name__)

FAILED: Final = 1
USAGE_ERROR: Final = 2
READINESS_SECONDS: Final = 0.5
"""The interval at which readiness is checked, for the log and for gRPC health checks."""
GARBAGE_OBJECTS: Final = 10_000
"""The number of new objects between two garbage collections. With Python's default of 700, a broker with
hundreds of clients collects a hundred times a second.
"""
DESCRIPTORS_MAX: Final = 1 << 20
"""The assumed limit of open files where there is no limit."""
FEW_CONNECTIONS: Final = 4000
"""If fewer connections are possible, the log advises raising the limit of open files (`ulimit -n`)."""
FILES_OF_PARTITION: Final = 4
"""How many files a partition has open, rounded up."""
PARENT_SECONDS: Final = 0.5
"""The interval at which the parent process is checked."""
SIGNS_OF_LIFE: Final = 6
"""How many signs of life the broker sends to systemd within one watchdog time-out."""


def main(argv: Sequence[str] | None = None) -> int:
    """Run one broker in the foreground until SIGTERM or SIGINT, and return the exit status.

    The status is 0 after a clean stop, 1 if the broker cannot start or fails, and 2 if the configuration is
    invalid. Errors are reported in one line on stderr.
    """
    parser = argparse.ArgumentParser(prog="millpond broker", description="Run one broker in the foreground.")
    parser.add_argument("--config", type=Path, metavar="FILE", help="configuration file in TOML format")
    parser.add_argument("--log-level", metavar="LEVEL", help="overrides the setting broker.log_level")
    parser.add_argument(
        "--exit-with-parent",
        action="store_true",
        help="stop when the parent process exits, or when standard input is closed if it is a pipe",
    )
    parser.add_argument("--alone", action="store_true", help="recover as a single-broker cluster")
    parser.add_argument(
        "--with",
        dest="survivors",
        type=Path,
        nargs="+",
        action="extend",
        default=[],
        metavar="DIR",
        help="with --alone: import records from the data directories of other stopped brokers",
    )
    parser.add_argument("--lose-records", action="store_true", help="with --alone: accept missing records")
    parser.add_argument("--dry-run", action="store_true", help="with --alone: only show possible data loss")
    parent = os.getppid()
    arguments = parser.parse_args(argv)
    if (arguments.lose_records or arguments.dry_run or arguments.survivors) and not arguments.alone:
        parser.error("--with, --lose-records and --dry-run need --alone")
    say = partial(print, file=sys.stderr, flush=True)
    alone = None
    if arguments.alone:
        alone = Alone(say, arguments.lose_records, arguments.dry_run, tuple(arguments.survivors))
    overrides = {} if arguments.log_level is None else {"broker.log_level": arguments.log_level}
    raise_descriptor_limit()
    keep_freed_memory()
    share_thread_heaps()
    try:
        config = load(arguments.config, os.environ, overrides)
        configure(config.broker.log_level.upper())
        asyncio.run(serve(config, parent=parent if arguments.exit_with_parent else None, alone=alone))
    except Exception as error:  # the top level of the process: reported in one line, the traceback is logged
        return _report_failure(error)
    return 0


def _report_failure(error: Exception) -> int:
    """Report why the process ends, and return its exit status. Unexpected errors are logged with a
    traceback.
    """
    causes = list(_leaf_errors(error))
    if isinstance(causes[0], DryRunEnded):
        return 0
    if not all(isinstance(cause, MillpondError | MetadataLogFailed) for cause in causes):
        event(_log, logging.CRITICAL, "failed", error=error)
    sys.stderr.write(f"millpond broker: {causes[0]}\n")
    return USAGE_ERROR if isinstance(causes[0], InvalidConfig) else FAILED


def _leaf_errors(error: BaseException) -> Iterator[BaseException]:
    """Yield the errors within nested exception groups. An error can occur more than once."""
    if isinstance(error, BaseExceptionGroup):
        for inner in error.exceptions:
            yield from _leaf_errors(inner)
    else:
        yield error


def _descriptors_max() -> int:
    descriptors, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return DESCRIPTORS_MAX if descriptors == resource.RLIM_INFINITY else descriptors


def _connections_max(partitions_max: int) -> int:
    """Return how many clients may be connected.

    Clients get the descriptors that the logs of `partitions_max` partitions leave over, but at least three
    quarters of all.
    """
    descriptors = _descriptors_max()
    connections = max(descriptors * 3 // 4, descriptors - FILES_OF_PARTITION * partitions_max)
    if connections < FEW_CONNECTIONS:
        event(
            _log, logging.WARNING, "few_connections", connections_max=connections, open_files_max=descriptors
        )
    return connections


async def serve(config: Config, *, parent: int | None = None, alone: Alone | None = None) -> None:
    """Run one broker until it stops, or until the process `parent` ends. Raises InvalidConfig if a port is in
    use, and the errors that keep a broker from starting (`Broker.run`).
    """
    refuse_new_inside_another(OsFiles(), config.broker.data_dir.resolve(), role=ROLE)
    metrics = BrokerMetrics()
    syncs = DiskThread("syncs", SYNC_THREADS)
    disk = DiskThread("disk")
    logs = DiskThread("logs", LOGS_AT_ONCE)
    freeing = Freeing(reserve_bytes=_reserve_bytes(config), descriptors_max=_descriptors_max())
    files = WatchedFiles(OsFiles(freeing), _descriptors_max())
    tls = _tls_setup(config)
    setup = _cluster_setup(config, disk, files, Encryption() if tls is None else tls.peers, alone)
    if alone is not None:
        check_paths(files, config.broker.data_dir, alone.survivors)
    broker = assemble(
        config,
        files,
        syncs=syncs,
        disk=disk,
        logs=logs,
        clock=SystemClock(),
        metrics=metrics,
        new_id=_new_id,
        streams=None if setup is None else setup.streams,
        open_metadata=None if setup is None else setup.open_metadata,
        answer_bootstrap=None if setup is None else setup.answer_bootstrap,
        voter_role=setup,
        cleaning=ProcessCleaning(),
        sync_threads=(sync_threads := SyncPool()),
        boot_id=boot_id(),
    )
    encryption = Encryption() if tls is None else tls.clients
    options = RpcOptions(
        listen=config.broker.listen,
        direct_listen=config.broker.direct_listen,
        encryption=encryption,
        locate=None if setup is None else setup.locate,
        connections_max=_connections_max(config.limits.partitions_max),
    )
    server = RpcServer(broker, options)
    async with AsyncExitStack() as cleanup:
        freeing.start()
        for threads in freeing, sync_threads, syncs, disk, logs:
            cleanup.callback(threads.close)
        cleanup.push_async_callback(server.stop, 0)
        port = await server.start()
        _warn_if_exposed(config)
        http = HttpServer(_routes(broker, metrics, Rollout(config.broker.id)), config.http.listen)
        http_address = await http.start()
        cleanup.push_async_callback(http.stop)
        stopping = _stop_on_signals()
        gc.set_threshold(GARBAGE_OBJECTS)
        address = config.broker.client_address(port)
        async with asyncio.TaskGroup() as tasks:
            helpers = [tasks.create_task(measure_loop_lag(metrics), name="loop lag")]
            if tls is not None:
                helpers.append(tasks.create_task(tls.watch(broker.health_monitor), name="certificates"))
            if parent is not None and not _stop_with_stdin(stopping):
                helpers.append(tasks.create_task(_stop_with_parent(parent, stopping), name="parent"))

            def ready() -> None:
                # The objects that exist now are permanent, so they are frozen. Scanning them takes 50 ms, and
                # with thousands of logs long enough to miss heartbeats. So only young objects are collected.
                gc.collect(1)
                gc.freeze()
                helpers.append(
                    tasks.create_task(_report_readiness(broker, server, stopping), name="readiness")
                )
                helpers.append(tasks.create_task(_keep_history(broker), name="history"))
                helpers.append(tasks.create_task(_feed_watchdog(), name="watchdog"))
                if config.broker.advertise is not None:
                    watching = watch_own_address(*Address.parse(address), broker.health_monitor)
                    helpers.append(tasks.create_task(watching, name="own address"))
                _announce_ready(config.broker.id, address, broker.peer_address, http_address)

            await broker.run(address, ready, stopping)
            for task in helpers:
                task.cancel()
        event(_log, logging.INFO, "stopped", broker=config.broker.id)


async def _keep_history(broker: Broker) -> None:
    """Sample the broker's figures once in each step of its history, until cancelled."""
    while True:
        seconds = 1.0
        try:
            await broker.activity().sample()
            seconds = broker.activity().seconds_to_next_sample()
        except BrokerNotReady:
            pass
        except Exception as error:  # a fault in a measurement must not end the broker
            event(_log, logging.WARNING, "history_not_sampled", error=repr(error), trace=error)
        await asyncio.sleep(seconds)


async def _feed_watchdog() -> None:
    """Tell systemd that the event loop still runs, until cancelled. systemd restarts a broker that hangs."""
    seconds_max = systemd.watchdog_seconds()
    if seconds_max is None:
        return
    while True:
        systemd.notify(systemd.ALIVE)
        await next_tick(seconds_max / SIGNS_OF_LIFE)


def assemble(
    config: Config,
    files: Files,
    *,
    metrics: BrokerMetrics,
    original: MetadataImage | None = None,
    **ports: Any,
) -> Broker:
    """Build the broker for this configuration.

    `ports` are the broker's interfaces to the machine and the cluster, as `Broker` takes them; the simulator
    passes its own. For `original`, see `BrokerOptions`.
    """
    broker = Broker(replace(_broker_options(config), original=original), files, metrics=metrics, **ports)
    metrics.gauges = broker.gauges
    return broker


def _tls_setup(config: Config) -> TlsSetup | None:
    """Return the TLS setup of the broker's ports, or None without a certificate. Raises InvalidConfig."""
    if config.tls.certificate is None:
        return None
    from millpond_broker.tls_setup import TlsSetup  # noqa: PLC0415 - loads a library that others do not need

    advertised = config.broker.client_address(0), config.cluster.peer_address(config.broker.id)
    return TlsSetup(config.tls, *(Address.parse(each).host for each in advertised))


def _warn_if_exposed(config: Config) -> None:
    """Log once if other machines can reach a port that is not protected."""
    tls = config.tls
    found = []
    if not Address.parse(config.broker.listen).is_local:
        if not config.security.required and tls.client_ca is None:
            found.append(f"whoever reaches {config.broker.listen} can read, change and delete everything")
        if tls.certificate is None or tls.optional:
            found.append("clients can connect without encryption")
    has_peer_port = config.cluster.secret_file is not None
    is_encrypted = tls.peer_ca is not None and not tls.optional
    if has_peer_port and not is_encrypted and not Address.parse(config.cluster.peer_listen).is_local:
        found.append("brokers can connect to each other without encryption")
    if found:
        event(_log, logging.WARNING, "not_protected", reason="; ".join(found), see="docs/operate/security.md")


def _cluster_setup(
    config: Config, disk: DiskThread, files: Files, encryption: Encryption, alone: Alone | None
) -> ClusterSetup | None:
    """Return the parts for a cluster of several brokers, or None without a secret. Raises InvalidConfig."""
    if config.cluster.secret_file is None:
        if alone is not None:
            raise InvalidConfig(
                key="cluster.secret_file",
                reason="--alone needs the configuration that the broker had in its cluster",
            )
        return None
    # Importing `cluster_setup` takes a third of the startup time, which a single broker saves.
    with loading(without="cryptography"):  # pysyncobj would import it for a transport that we replace
        from millpond_broker.cluster_setup import ClusterSetup  # noqa: PLC0415 - see above

    return ClusterSetup(
        config,
        config.cluster.secret_file,
        disk,
        _new_id,
        files,
        encryption=encryption,
        alone=alone,
        descriptors_max=_descriptors_max(),
    )


def _new_id() -> bytes:
    return uuid.uuid4().bytes


def _reserve_bytes(config: Config) -> int:
    return config.limits.reserve_bytes or default_reserve_bytes(disk_bytes_of(config.broker.data_dir))


def _broker_options(config: Config) -> BrokerOptions:
    limits = config.limits
    return BrokerOptions(
        broker_id=config.broker.id,
        data_dir=config.broker.data_dir,
        rack=config.broker.rack,
        peer_address=config.cluster.peer_address(config.broker.id),
        version=__version__,
        limits=AdmissionLimits(
            batch_bytes_max=limits.batch_bytes_max, timestamp_ahead_ms_max=limits.timestamp_ahead_ms_max
        ),
        produce=ProduceLimits(
            stream_bytes_max=limits.produce_stream_bytes_max, total_bytes_max=limits.produce_bytes_max
        ),
        fetch=FetchLimits(
            credit_bytes_max=limits.fetch_stream_bytes_max,
            chunk_bytes=limits.fetch_chunk_bytes,
            bytes_max=limits.fetch_bytes_max,
        ),
        streams_max=limits.streams_max,
        partitions_max=limits.partitions_max,
        maintenance_seconds=limits.upkeep_ms / 1000,
        reserve_bytes=_reserve_bytes(config),
        idempotency_bytes_max=limits.idempotency_bytes_max,
        catch_up_bytes_per_second=limits.catch_up_bytes_per_second,
        scrub=ScrubOptions(
            bytes_per_second=limits.scrub_bytes_per_second, pause_seconds=limits.scrub_pause_ms / 1000
        ),
        group_retention_ms=limits.group_retention_ms,
        stop_seconds_max=limits.stop_timeout_ms / 1000,
        security_required=config.security.required,
        requires_certificate=config.requires_certificate,
        check_last_address=require_local if config.is_local_by_default else None,
        administrators=config.security.administrators,
        first_token=read_first_token(config.security.first_token_file),
        webhook_networks=config.queues.webhook_networks,
        feature_level_hold=config.feature_level_hold,
    )


def _routes(broker: Broker, metrics: BrokerMetrics, rollout: Rollout) -> Routes:
    """Return the routes of the HTTP port: metrics and health checks."""

    def healthz() -> tuple[int, str, bytes]:
        return 200, "text/plain", b"alive\n"

    def readyz(*, in_sync: bool = False) -> tuple[int, str, bytes]:
        """Answer a readiness probe. With `in_sync`, the broker is ready only if a rolling restart may go
        on.
        """
        is_ready, how = broker.readiness()
        if in_sync and is_ready and (why_wait := rollout.why_wait(broker.metadata())) is not None:
            is_ready = False
            how = why_wait
        lines = (how, *(problem.text for problem in broker.health_monitor.current))
        return 200 if is_ready else 503, "text/plain", "".join(f"{line}\n" for line in lines).encode()

    return {
        "/metrics": lambda: render(metrics),
        "/healthz": healthz,
        "/readyz": readyz,
        "/readyz?in_sync": lambda: readyz(in_sync=True),
    }


async def _report_readiness(broker: Broker, server: RpcServer, stopping: asyncio.Event) -> None:
    """Keep the gRPC health service in line with /readyz, and log readiness changes until the stop."""
    was_ready = None
    while True:
        is_ready, how = broker.readiness()
        if is_ready != was_ready:
            if was_ready is not None and not stopping.is_set():
                level = logging.INFO if is_ready else logging.WARNING
                event(_log, level, "ready_again" if is_ready else "not_ready", reason=how)
            was_ready = is_ready
            server.set_serving(serving=is_ready)
        await next_tick(READINESS_SECONDS)


def _stop_on_signals() -> asyncio.Event:
    """Return an event that the first SIGTERM or SIGINT sets. A second signal ends the process at once."""
    stopping = asyncio.Event()
    loop = asyncio.get_running_loop()

    def stop() -> None:
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.remove_signal_handler(number)
        stopping.set()

    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop)
    return stopping


def _stop_with_stdin(stopping: asyncio.Event) -> bool:
    """Set `stopping` when standard input ends. A pipe ends with the last process that can write to it.

    Return False if standard input is a file, /dev/null or closed, and so cannot signal its end.
    """
    if sys.stdin is None or not can_signal_end(sys.stdin.fileno()):
        return False
    loop = asyncio.get_running_loop()
    stdin = sys.stdin.fileno()

    def read() -> None:
        try:
            data = os.read(stdin, 4096)
        except BlockingIOError:
            return
        except OSError:  # a closed terminal
            data = b""
        if not data:
            loop.remove_reader(stdin)
            stopping.set()

    try:
        loop.add_reader(stdin, read)
    except OSError:  # kqueue refuses /dev/tty
        return False
    return True


async def _stop_with_parent(parent: int, stopping: asyncio.Event) -> None:
    """Set `stopping` when the parent process changes, which happens when the original one ends.

    A death signal (PR_SET_PDEATHSIG) would also be sent if only the thread that started this process ended.
    """
    while os.getppid() == parent:  # the system sends no event when the parent changes
        await next_tick(PARENT_SECONDS)
    stopping.set()


def _announce_ready(broker_id: int, client: str, peer: str, http: str) -> None:
    """Tell the parent process that the broker is ready: by a line on stdout, and by a notification to
    systemd.
    """
    systemd.notify(systemd.READY)
    line = {"event": "ready", "broker": broker_id, "client": client, "peer": peer, "http": http}
    sys.stdout.write(json.dumps(line) + "\n")
    sys.stdout.flush()
    event(_log, logging.INFO, "ready", broker=broker_id, client=client, peer=peer, http=http)
