"""`millpond up` runs a local cluster of real broker processes in the foreground, until Ctrl-C."""

from __future__ import annotations

import asyncio
import os
import shlex
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import click

from millpond._local.ports import LOOPBACK, is_taken
from millpond._local.process import message_without_log
from millpond._local.up.addresses import last_port
from millpond._local.up.cluster_file import BROKERS_MAX
from millpond._local.up.directory import persistent_directory, temporary_directory
from millpond._local.up.gateway import supervise_gateway
from millpond._local.up.supervisor import (
    STOP_SECONDS_MAX,
    Supervisor,
    SupervisorOptions,
    check,
    describe_exit,
)
from millpond.cli import EXTRAS, FAILED, INTERRUPTED, is_missing
from millpond.cli.app import Command
from millpond.cli.interrupts import Interrupts
from millpond.cli.output import FORMATS, counted, object_text
from millpond.cli.screen import STDERR, STDOUT, Screen, shows_colours
from millpond.cli.texts import LEVELS
from millpond.wire.errors import InternalError, OperationTimeout

PORT: Final = 7070
PORT_MAX: Final = 65_535
GATEWAY_OFFSET: Final = 5
"""The offset of the gateway's HTTP port from the first broker's port."""
OFFSETS: Final = {"mqtt": 6, "kafka": 7}
"""The offsets of the gateway's MQTT and Kafka ports from the first broker's port."""
NAMES: Final = {"mqtt": "MQTT", "kafka": "Kafka"}
"""The display names of these protocols."""
DIRECTORY: Final = "millpond-data"


class _NonEmptyPath(click.Path):
    """A path option that rejects "", so that an unset shell variable does not mean the working directory."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if value == "":
            self.fail("'' is not a directory; use '.' for the current one", param, ctx)
        return super().convert(value, param, ctx)


@click.command("up", cls=Command)
@click.option(
    "--brokers",
    type=click.IntRange(1, BROKERS_MAX),
    metavar="N",
    help="Number of brokers.  [default: the existing cluster's size, or 3]",
)
@click.option("--grow", is_flag=True, help="Grow the existing cluster to the size given by --brokers.")
@click.option(
    "--replace",
    "lost",
    type=click.IntRange(1, BROKERS_MAX),
    metavar="ID",
    help="Rebuild this broker's lost data from the other brokers.",
)
@click.option(
    "--data",
    metavar="DIR",
    type=_NonEmptyPath(path_type=Path, file_okay=False),
    help=f"Data directory, preserved between runs.  [default: {DIRECTORY}]",
)
@click.option("--ephemeral", is_flag=True, help="Use a temporary directory and delete it on exit.")
@click.option(
    "--port",
    type=click.IntRange(0, PORT_MAX),
    default=PORT,
    show_default=True,
    help="The first broker's client port. The next two ports are for inter-broker traffic and HTTP."
    " Ports increase by 10 for each additional broker. The gateway uses this port + 5 for HTTP, + 6 for"
    " MQTT, and + 7 for Kafka. Use 0 to pick free ports.",
)
@click.option(
    "--gateway/--no-gateway",
    default=True,
    help="Also run an HTTP, MQTT and Kafka gateway.  [default: yes]",
)
@click.option(
    "--secure/--no-secure",
    default=None,
    help="Encrypt broker connections and require a token.  [default: the previous setting, or off]",
)
@click.option(
    "--restart/--no-restart", default=True, help="Restart brokers that exit unexpectedly.  [default: yes]"
)
@click.option(
    "--log-level",
    type=click.Choice(LEVELS, case_sensitive=False),
    envvar="MILLPOND_BROKER__LOG_LEVEL",
    help="The lowest level that the brokers and the gateway log. Add --verbose to see the brokers' info and"
    " debug lines.  [default: info for brokers, warning for the gateway]",
)
@click.option("-v", "--verbose", is_flag=True, help="Show full broker logs, not just warnings and errors.")
@click.option(
    "-o",
    "--output",
    type=click.Choice(FORMATS),
    default="table",
    show_default=True,
    help="Print text, or each event (such as ready, with addresses and PIDs) as JSON or YAML.",
)
def command(
    brokers: int | None,
    data: Path | None,
    port: int,
    output: str,
    *,
    grow: bool,
    lost: int | None,
    gateway: bool,
    ephemeral: bool,
    restart: bool,
    secure: bool | None,
    log_level: str | None,
    verbose: bool,
) -> int:
    """Run a local cluster in the foreground.

    Each broker runs in its own process and is reachable only from this machine. Cluster readiness is reported
    on standard output. Broker warnings go to standard error, and full logs to the data directory. Press
    Ctrl-C once for a clean shutdown, or twice to stop immediately. Brokers that exit unexpectedly are
    restarted with increasing backoff. After --grow, run `cluster rebalance` to move partitions to the new
    brokers, and `cluster add-voter` to make them voters.

    If this command is killed, the brokers stop automatically. The exit status is 0 after a clean shutdown, 1
    if startup or shutdown fails, and 130 if the brokers had to be killed.

    You can move or copy the directory of a stopped cluster. A copy can run alongside the original only if it
    has a single broker.

    Examples:
      millpond up
      millpond up --ephemeral --port 0 -o json
      millpond up --brokers 1 --data /var/tmp/one
      millpond up --secure
      millpond up --brokers 4 --grow

    In another terminal:
      millpond topic create orders
      echo hello | millpond produce orders
      curl 'localhost:7075/consume?topic=orders&partition=0'
      millpond cluster status
    """
    if ephemeral and data is not None:
        raise click.UsageError("--ephemeral and --data exclude each other")
    if grow and brokers is None:
        raise click.UsageError("--grow needs --brokers, the new total number of brokers")
    if last_port(port, brokers or BROKERS_MAX) > PORT_MAX:
        raise click.UsageError(
            f"--port {port} is too high: each further broker adds 10, and ports end at {PORT_MAX}"
        )
    options = SupervisorOptions(
        directory=data or Path(DIRECTORY),
        port=port,
        brokers=brokers,
        restart=restart,
        secure=secure,
        grow=grow,
        replace=lost,
        log_level=log_level,
    )
    with (
        Interrupts() as interrupts,
        temporary_directory()
        if ephemeral
        else persistent_directory(options.directory, lambda: check(options)) as directory,
    ):
        options = replace(options, directory=directory)
        return asyncio.run(
            _UpCommand(options, interrupts, output=output, gateway=gateway, verbose=verbose).run()
        )


class _UpCommand:
    """Runs the cluster, stops it at signals, and prints what happens."""

    def __init__(
        self, options: SupervisorOptions, interrupts: Interrupts, *, output: str, gateway: bool, verbose: bool
    ) -> None:
        self._interrupts = interrupts
        self._wants_gateway = gateway
        self._is_restarting = options.restart
        self._gateway: asyncio.Task[None] | None = None
        self._held: list[tuple[str, Mapping[str, Any]]] = []
        """The event "ready" and the events that follow from it, which are held back until the gateway
        listens.
        """
        self._output = output
        self._port = options.port
        self._log_level = options.log_level
        self._supervisor = Supervisor(options, self._on_event)
        self._screen = Screen(colours=shows_colours(STDERR), is_verbose=verbose or output != "table")
        self._task: asyncio.Task[int] | None = None
        self._signals = 0
        self._is_late = False

    async def run(self) -> int:
        """Return the exit status: 0 after a requested stop, 1 after a failure, 130 if the brokers were
        killed.
        """
        self._task = asyncio.current_task()
        self._interrupts.tell(self._on_signal)
        try:
            clean = await self._run()
            if not clean and not self._signals:
                raise click.ClickException("all brokers have ended; the log above says why")
            self._print_event("stopped", {"clean": clean})
        except (InternalError, OperationTimeout) as error:
            raise click.ClickException(message_without_log(error)) from None
        except asyncio.CancelledError:
            if not self._signals:
                raise
            self._print_event("killed", {"late": self._is_late})
            return FAILED if self._is_late else INTERRUPTED
        finally:
            self._screen.close()
        return 0 if clean else FAILED

    async def _run(self) -> bool:
        """Run the brokers, and the gateway from when they are ready. Raises the errors of the supervisor."""
        failure: Exception | None = None
        clean = False
        async with asyncio.TaskGroup() as self._tasks:
            try:
                clean = await self._supervisor.run()
            except Exception as error:  # raised below, since the task group would wrap it
                failure = error
            self._stop_gateway()
        if failure is not None:
            raise failure
        return clean

    def _start_gateway(self, bootstrap: str, ca: str | None) -> None:
        address = f"{LOOPBACK}:{self._port + GATEWAY_OFFSET if self._port else 0}"
        if is_missing("http"):
            reason = f"for HTTP at {address}: pip install '{EXTRAS['http'].install}'"
        elif self._port and is_taken(address):
            reason = f"there is no HTTP gateway, because {address} is taken"
        else:
            # The gateway gets no token: its callers present their own, and a token in the environment belongs
            # to another cluster.
            encryption = {"MILLPOND_TLS": "0"} if ca is None else {"MILLPOND_CA": ca}
            environment = {**encryption, "MILLPOND_TOKEN": "", "MILLPOND_TOKEN_FILE": ""}
            if self._log_level is not None:
                environment["MILLPOND_GATEWAY_LOG_LEVEL"] = self._log_level
            keeping = supervise_gateway(
                (f"--http={address}", *self._other_protocol_options()),
                bootstrap,
                self._on_event,
                restart=self._is_restarting,
                environment=environment,
            )
            self._gateway = self._tasks.create_task(keeping, name="gateway")
            return
        self._on_event("gateway_not_started", {"reason": reason})

    def _other_protocol_options(self) -> list[str]:
        """The options with which the gateway serves other protocols, too, if it can."""
        options = []
        for protocol, offset in OFFSETS.items():
            address = f"{LOOPBACK}:{self._port + offset if self._port else 0}"
            if is_missing(protocol):
                self._on_event(
                    "protocol_not_installed", {"protocol": protocol, "needs": EXTRAS[protocol].install}
                )
                continue
            if self._port and is_taken(address):
                self._on_event("protocol_not_served", {"protocol": protocol, "taken": address})
                continue
            options += [f"--{protocol}={address}", f"--{protocol}-on-demand"]
        return options

    def _stop_gateway(self) -> None:
        if self._gateway is not None and not self._gateway.cancelling():
            self._gateway.cancel()

    def _on_signal(self) -> None:
        self._signals += 1
        assert self._task is not None, "it handles signals"
        if self._signals > 1:
            self._task.cancel()
            return
        self._print_event("stopping", {})
        self._stop_gateway()
        self._supervisor.stop()
        asyncio.get_running_loop().call_later(STOP_SECONDS_MAX, self._on_stop_timeout)

    def _on_stop_timeout(self) -> None:
        assert self._task is not None, "it handles signals"
        self._is_late = True
        self._task.cancel()

    # --- messages ------------------------------------------------------------------------------------

    def _on_event(self, event: str, facts: Mapping[str, Any]) -> None:
        """Print an event. "ready" waits until the gateway listens, or it is clear that there will be none."""
        if event == "ready" and self._wants_gateway:
            self._held.append((event, facts))
            self._start_gateway(facts["bootstrap"], facts.get("ca"))
            return
        if event in ("protocol_not_served", "protocol_not_installed"):
            self._held.append((event, facts))
            return
        is_given_up = event == "gateway_ended" and facts["restart_in_seconds"] is None
        if is_given_up or event in ("gateway_ready", "gateway_not_started"):
            while self._held:
                self._print_event(*self._held.pop(0))
        self._print_event(event, facts)

    def _print_event(self, event: str, facts: Mapping[str, Any]) -> None:
        if event == "starting":
            self._screen.follow(self._supervisor.logs)
        if self._output != "table":
            text = object_text({"event": event, **facts}, self._output)
            self._screen.say(text.removesuffix("\n"), STDOUT)
        elif event == "ready":
            self._say_ready(facts)
        else:
            self._say(_describe_event(event, facts))

    def _say(self, text: str) -> None:
        self._screen.say(f"millpond up: {text}")

    def _say_ready(self, facts: Mapping[str, Any]) -> None:
        for broker in facts["brokers"]:
            self._say("broker {broker}: clients {client}, HTTP {http}, pid {pid}".format_map(broker))
        bootstrap = facts["bootstrap"]
        reach = "" if self._port == PORT else f" -b {bootstrap}"
        for line in (
            f"ready: {counted(len(facts['brokers']), 'broker')} at {bootstrap}",
            "try in another terminal:",
            *_credential_commands(facts),
            f"  millpond topic create orders{reach}",
            f"  echo hello | millpond produce orders{reach}",
        ):
            self._screen.say(line, STDOUT)


def _credential_commands(facts: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the shell commands that set or unset the credential variables for this cluster."""
    if "ca" not in facts:
        others = [
            name for name in ("MILLPOND_CA", "MILLPOND_TOKEN", "MILLPOND_TOKEN_FILE") if os.environ.get(name)
        ]
        return (f"  unset {' '.join(others)}",) if others else ()
    return (
        f"  export MILLPOND_CA={shlex.quote(facts['ca'])}",
        f'  export MILLPOND_TOKEN="$(cat {shlex.quote(facts["token_file"])})"',
    )


def _describe_event(event: str, facts: Mapping[str, Any]) -> str:
    match event:
        case "starting":
            what = f"starting {counted(facts['brokers'], 'broker')}, data in {facts['data_dir']}"
            return f"{what}; Ctrl-C stops them"
        case "waiting":
            former = counted(len(facts["brokers"]), "broker")
            return f"waiting up to {facts['seconds_max']:g} s for {former} of an earlier run to stop"
        case "broker_ready":
            return "broker {broker} is ready again, pid {pid}".format_map(facts)
        case "broker_ended" | "broker_did_not_start":
            how = describe_exit(facts["status"]) if event == "broker_ended" else "did not start"
            wait = facts["restart_in_seconds"]
            then = "and will not be restarted" if wait is None else f"and will be restarted in {wait:g} s"
            return f"broker {facts['broker']} {how}, {then}"
        case "broker_lost":
            return "broker {broker} has lost its data ({missing} is missing): {advice}".format_map(facts)
        case "broker_failed_to_stop":
            return f"broker {facts['broker']} {describe_exit(facts['status'])} instead of stopping cleanly"
        case "gateway_ready":
            also = "".join(f"; {name} at {facts[key]}" for key, name in NAMES.items() if key in facts)
            return "open the console at http://{http} (/docs has the HTTP API)".format_map(facts) + also
        case "gateway_not_started":
            return str(facts["reason"])
        case "protocol_not_installed":
            return f"{NAMES[facts['protocol']]} is not served; for that: pip install '{facts['needs']}'"
        case "protocol_not_served":
            return f"{NAMES[facts['protocol']]} is not served, because {facts['taken']} is taken"
        case "gateway_said":
            return "gateway: {line}".format_map(facts)
        case "gateway_ended":
            wait = facts["restart_in_seconds"]
            then = "and will not be restarted" if wait is None else f"and will be restarted in {wait:g} s"
            return f"the HTTP gateway {describe_exit(facts['status'])}, {then}"
        case "stopping":
            return "stopping; press Ctrl-C again to kill the brokers"
        case "stopped":
            return "stopped"
        case "killed":
            return f"killed{', they did not stop in time' if facts['late'] else ''}"
    raise AssertionError(f"{event} has words")
