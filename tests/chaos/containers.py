"""The containers of one Compose project: faults and inspection, through the Docker SDK."""

from __future__ import annotations

import contextlib
import json
import time
from concurrent.futures import ThreadPoolExecutor
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final

from docker import DockerClient
from docker.errors import APIError
from docker.models.containers import Container
from docker.models.networks import Network

PROJECT_LABEL: Final = "com.docker.compose.project"
BROKERS: Final = (1, 2, 3)
STOP_SECONDS: Final = 40
HEAL_ATTEMPTS: Final = 30
HEAL_RETRY_SECONDS: Final = 1.0
LOG_LINES_MAX: Final = 200_000
EXPLAINED: Final = frozenset({"disk_hangs", "metadata_voter_hangs"})
"""Errors in a broker's log that standing still explains: whoever is paused notices that time has passed."""
EXPLAINED_HEALTH_PROBLEMS: Final = frozenset(
    {"disk_hangs", "disk_slow", "peer_unreachable", "too_few_in_sync"}
)
"""Health problems that a broker rightly reports while it or the others are struck."""
CANCELLED: Final = "asyncio.exceptions.CancelledError"
_LOSE: Final = """
import os, pathlib, shutil, sys
partition, size_bytes = sys.argv[1:]
(directory,) = pathlib.Path("/var/lib/millpond/partitions").glob(partition + "-*")
segment = max(directory.glob("*.log"))
used_bytes = len(segment.read_bytes().rstrip(bytes([0xA5])))  # without preallocated space
os.truncate(segment, max(0, used_bytes - int(size_bytes)))
# These record how long the log was. With them, the broker would detect the loss and stop serving the log.
(directory / "checkpoint").unlink()
shutil.rmtree("/var/lib/millpond/inventory")
"""
"""Run in a container beside a broker that is not running, with its data."""
_DIGEST: Final = """
import hashlib, json, pathlib, struct, sys
found, starts = {}, json.loads(sys.argv[2])
for directory in pathlib.Path("/var/lib/millpond/partitions").glob(sys.argv[1]):
    digest, end, name = hashlib.sha256(), 0, directory.name.rpartition("-")[0]
    for segment in sorted(directory.glob("*.log")):
        data, at = segment.read_bytes(), 0
        while len(data) - at >= 20:
            (length,) = struct.unpack_from(">i", data, at + 16)
            if length < 0:  # preallocated space
                break
            if struct.unpack_from(">q", data, at + 8)[0] >= starts.get(name, 0):
                digest.update(data[at + 8 : at + 20 + length])
                end += 1
            at += 20 + length
    found[name] = f"{end} batches, {digest.hexdigest()[:16]}"
print(json.dumps(found))
"""
"""Run beside a broker that runs: what its logs hold, but for the 8 bytes before each batch, which are its
own."""
_STARTS: Final = """
import json, pathlib
logs = pathlib.Path("/var/lib/millpond/partitions").glob("__*")
firsts = {it.name.rpartition("-")[0]: min(it.glob("*.log"), default=None) for it in logs}
print(json.dumps({name: int(first.stem) for name, first in firsts.items() if first}))
"""
"""Where the internal logs' segments begin. A trim removes whole segments, and those differ by replica."""
_HOLDERS: Final = """
import contextlib, json, pathlib, sys
found = []
for path in pathlib.Path("/var/lib/millpond").rglob("*"):
    with contextlib.suppress(FileNotFoundError):
        if path.is_file() and sys.argv[1].encode() in path.read_bytes():
            found.append(str(path))
print(json.dumps(found))
"""


class ChaosError(Exception):
    """The test cannot run or clean up. The message is for the user."""


class Containers:
    """An existing cluster of three brokers. Its methods block."""

    def __init__(self, docker: DockerClient, project: str) -> None:
        """Raise ChaosError unless all three brokers are running."""
        self._project = project
        self._docker = docker
        self._ids: dict[int, str] = {}
        self._aliases: dict[tuple[int, str], list[str]] = {}
        """By broker and network, for each connection that was ever cut."""
        for broker in BROKERS:
            container = self._of_service(f"broker-{broker}")
            if container.status != "running":
                raise ChaosError(f"{container.name} is {container.status}: all three brokers must be running")
            self._ids[broker] = str(container.id)
        self.bootstrap = ",".join(map(self._address, BROKERS))
        """For a client on the host."""

    def _address(self, broker: int) -> str:
        port = self.environment(broker).get("MILLPOND_BROKER__LISTEN", ":7070").rpartition(":")[2]
        published = self._of(broker).ports.get(f"{port}/tcp")
        if not published:
            raise ChaosError(f"broker-{broker} does not publish its port {port} on this host")
        host = ip_address(published[0]["HostIp"])
        return f"{'127.0.0.1' if host.is_unspecified else host}:{published[0]['HostPort']}"

    def environment(self, broker: int) -> dict[str, str]:
        """Return a broker's environment variables."""
        return dict(each.partition("=")[::2] for each in self._of(broker).attrs["Config"]["Env"])

    def read(self, broker: int, path: str) -> str | None:
        """Return a file in a broker's container, or None if it cannot be read."""
        status, output = self._of(broker).exec_run(["cat", path])
        assert isinstance(output, bytes), "it is not streamed"
        return None if status else output.decode()

    def restart_gateway(self) -> None:
        """SIGKILL, and another start."""
        container = self._of_service("gateway")
        container.kill("SIGKILL")
        container.start()

    def _of_service(self, service: str) -> Container:
        labels = [f"{PROJECT_LABEL}={self._project}", f"com.docker.compose.service={service}"]
        labels.append("com.docker.compose.oneoff=False")
        found = self._docker.containers.list(all=True, filters={"label": labels})
        if not found:
            raise ChaosError(
                f"the Compose project {self._project} has no container for {service}:"
                " start the cluster, or select another with PROJECT=name"
            )
        return found[0]

    def _of(self, broker: int) -> Container:
        return self._docker.containers.get(self._ids[broker])

    def _network(self, name: str) -> Network:
        return self._docker.networks.get(f"{self._project}_{name}")

    def _endpoint(self, broker: int, network: str) -> Any:
        return self._of(broker).attrs["NetworkSettings"]["Networks"].get(f"{self._project}_{network}")

    # --- what is done to them -------------------------------------------------------------------------

    def kill(self, broker: int) -> None:
        """SIGKILL."""
        self._of(broker).kill("SIGKILL")

    def stop(self, broker: int) -> None:
        """SIGTERM, and time for a clean stop."""
        self._of(broker).stop(timeout=STOP_SECONDS)

    def start(self, broker: int) -> None:
        """One that was killed or stopped."""
        self._of(broker).start()

    def pause(self, broker: int) -> None:
        """All its threads stand still; its connections stay."""
        self._of(broker).pause()

    def unpause(self, broker: int) -> None:
        """They go on."""
        self._of(broker).unpause()

    def cut(self, broker: int, network: str) -> None:
        """Out of that network. What it sends there from now on goes nowhere."""
        self._aliases[broker, network] = self._endpoint(broker, network)["Aliases"]
        self._network(network).disconnect(self._ids[broker])

    def join(self, broker: int, network: str) -> None:
        """Reconnect it with the same aliases. Its IP address may change."""
        self._network(network).connect(self._ids[broker], aliases=self._aliases[broker, network])

    def heal(self) -> None:
        """Undo all faults, even partly applied ones. Raises ChaosError if Docker keeps failing."""
        errors: list[str] = []
        for _ in range(HEAL_ATTEMPTS):
            errors.clear()
            for broker in BROKERS:
                try:
                    self._heal(broker)
                except APIError as error:
                    errors.append(f"cannot restore broker-{broker}: {error}")
            if not errors:
                return
            time.sleep(HEAL_RETRY_SECONDS)
        raise ChaosError("; ".join(errors))

    def _heal(self, broker: int) -> None:
        status = self._of(broker).status
        if status == "paused":
            self.unpause(broker)
        elif status != "running":
            self.start(broker)
        for network in ("clients", "peers"):
            if (broker, network) in self._aliases and self._endpoint(broker, network) is None:
                self.join(broker, network)

    def lose_tail(self, partition: str, size_bytes: int) -> None:
        """Stop all brokers, delete the end of a partition from each disk, and start them again."""
        with ThreadPoolExecutor() as threads:  # after a kill, the journal could restore the records
            list(threads.map(self.stop, BROKERS))
        for broker in BROKERS:
            self._docker.containers.run(
                self._of(broker).attrs["Config"]["Image"],
                ["-c", _LOSE, partition, str(size_bytes)],
                entrypoint="python3",
                user="0:0",
                network_mode="none",
                volumes_from=[self._ids[broker]],
                remove=True,
            )
        for broker in BROKERS:
            self.start(broker)

    # --- what is seen of them -------------------------------------------------------------------------

    def statuses(self) -> dict[int, str]:
        """What the engine calls it: running, paused, exited, and so on."""
        return {broker: str(self._of(broker).status) for broker in BROKERS}

    def faults(self) -> list[str]:
        """What no strike explains: a process that ended by itself, or that logged a fault of its own."""
        found = []
        for broker in BROKERS:
            container = self._of(broker)
            if restarts := container.attrs["RestartCount"]:
                found.append(f"broker-{broker} crashed (restarts: {restarts})")
            lines = container.logs(tail=LOG_LINES_MAX).decode(errors="replace").splitlines()
            found += [f"broker-{broker} logged an error: {line[:500]}" for line in _faults(lines)]
        return found

    def logs_on_disk(self, pattern: str) -> dict[int, dict[str, str]]:
        """Return each broker's digest of each partition whose name matches a glob pattern."""
        firsts = self._beside_brokers(_STARTS).values()
        starts = {name: max(it.get(name, 0) for it in firsts) for each in firsts for name in each}
        return self._beside_brokers(_DIGEST, pattern, json.dumps(starts))

    def files_with(self, text: str) -> dict[int, list[str]]:
        """Return each broker's files that contain a text."""
        return self._beside_brokers(_HOLDERS, text)

    def _beside_brokers(self, script: str, *arguments: str) -> dict[int, Any]:
        """Run a script in each broker's container, and return the JSON that it prints."""
        found = {}
        for broker in BROKERS:
            status, output = self._of(broker).exec_run(["python3", "-c", script, *arguments])
            assert isinstance(output, bytes), "asked for whole, not as a stream"
            if status:
                raise ChaosError(f"the logs of broker {broker}: {output.decode(errors='replace')[-2000:]}")
            found[broker] = json.loads(output)
        return found

    def save_logs(self, directory: Path) -> None:
        """Write the log of each container to a file."""
        for service in (*(f"broker-{broker}" for broker in BROKERS), "gateway"):
            with contextlib.suppress(APIError, ChaosError):
                (directory / f"{service}.log").write_bytes(self._of_service(service).logs(timestamps=True))


def _faults(lines: list[str]) -> list[str]:
    """What a broker has logged that no strike explains."""
    found = []
    for at, line in enumerate(lines):
        if line.startswith("Traceback"):
            end = next((each for each in lines[at + 1 :] if not each.startswith(" ")), "")
            if end.startswith(CANCELLED):
                continue  # gRPC prints it for a call that was cut off before it began
        if _is_fault(line):
            found.append(line)
    return found


def _is_fault(line: str) -> bool:
    try:
        told = json.loads(line)
    except ValueError:
        return line.startswith(("Traceback", "Fatal"))
    return (
        isinstance(told, dict)
        and told.get("level") in ("critical", "error")
        and told.get("event") not in EXPLAINED
        and told.get("kind") not in EXPLAINED_HEALTH_PROBLEMS
        and not str(told.get("trace", "")).endswith(CANCELLED)
    )
