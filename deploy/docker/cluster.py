"""`make up` and `make down`: runs docker-compose.yml with other ports, another project name or TLS.

It also gives the image its version, and waits for healthy containers, which Compose 1.29 cannot do.
It uses only the standard library, because it runs before anything is installed.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

ROOT = Path(__file__).parents[2]
COMPOSE_IMAGE = "millpond:compose"
CHART_IMAGE = "millpond:local"
"""The Helm chart's default. Compose avoids this tag, since it would reuse an image that is too old for it."""
IMAGE = os.environ.get("MILLPOND_IMAGE") or COMPOSE_IMAGE
VERSION_VARIABLE = "MILLPOND_BUILD_VERSION"
BROKERS = (1, 2, 3)
PORT_STEP = 10
HTTP_OFFSET = 2
DIRECT_OFFSET = 3
GATEWAY_OFFSET = 5
MQTT_OFFSET = 6
KAFKA_OFFSET = 7
SECRETS = ROOT / "deploy" / "docker" / "secrets"
CERTIFICATES = SECRETS / "certs"
ADMIN_TOKEN = "/var/lib/millpond/admin-token"  # noqa: S105 - the path of a file
FILES = ("--file", "docker-compose.yml", "--file", "deploy/docker/secure.yml")
HEALTHY_SECONDS_MAX = 120.0
"""From the start of the containers: founding takes a second or two, recovery after a crash some more."""
POLL_SECONDS = 0.25
LOG_LINES = "30"


class Failed(Exception):
    """What the person at the terminal is told, in a line."""


class Cluster:
    """One project of compose. `port` is of broker 1; the others add ten each, HTTP two."""

    def __init__(self, project: str, compose: str, port: int, *, names: bool, secure: bool) -> None:
        self._project = project
        self._is_encrypted = secure
        files = FILES if secure else ()
        self._compose = (*(compose.split() or _find_compose()), *files, "--project-name", project)
        self._ports = {broker: port + PORT_STEP * (broker - 1) for broker in BROKERS}
        self._gateway = port + GATEWAY_OFFSET
        self._mqtt = port + MQTT_OFFSET
        self._kafka = port + KAFKA_OFFSET
        self._services = [*(f"broker-{broker}" for broker in BROKERS), *([] if names else ["gateway"])]
        self._hosts = {broker: f"broker-{broker}" if names else "127.0.0.1" for broker in BROKERS}

    @property
    def bootstrap(self) -> str:
        """host:port of every broker, as the brokers themselves tell it."""
        return ",".join(f"{self._hosts[broker]}:{self._ports[broker]}" for broker in BROKERS)

    def up(self) -> None:
        """Returns when all are healthy. Raises Failed."""
        version = _ask([sys.executable, "deploy/version.py"]).strip()
        _call([*self._compose, "build"], self._environment() | {VERSION_VARIABLE: version})
        if IMAGE == COMPOSE_IMAGE:
            _call(["docker", "tag", IMAGE, CHART_IMAGE])
        if self._is_encrypted:
            _issue_certificates()
        else:
            self._check_entrypoint()
        began = time.monotonic()
        self._run("up", "-d", "--no-build", *self._services)
        containers = {service: self._container(service) for service in self._services}
        while waiting := [service for service in self._services if _health(containers[service]) != "healthy"]:
            if time.monotonic() - began > HEALTHY_SECONDS_MAX:
                self._run("logs", "--tail", LOG_LINES, *waiting)
                raise Failed(
                    f"not healthy after {HEALTHY_SECONDS_MAX:.0f} s: {waiting}; their logs are above"
                )
            time.sleep(POLL_SECONDS)
        http = ", ".join(f"{port + HTTP_OFFSET}" for port in self._ports.values())
        print(f"three brokers are healthy, {time.monotonic() - began:.1f} s after their start")
        print(f"HTTP (/metrics, /readyz) on 127.0.0.1: {http}")
        if "gateway" in self._services:
            print(f"console and HTTP API: http://127.0.0.1:{self._gateway}")
            print(f"MQTT: 127.0.0.1:{self._mqtt}, Kafka: 127.0.0.1:{self._kafka}")
        print(f"MILLPOND_BOOTSTRAP={self.bootstrap}")
        if self._is_encrypted:
            print(f"MILLPOND_CA={CERTIFICATES / 'ca.crt'}")
            print(f"MILLPOND_TOKEN=$(docker exec {containers['broker-1'][:12]} cat {ADMIN_TOKEN})")

    def down(self, *, volumes: bool) -> None:
        """Stops the brokers cleanly, and removes all but their data; with `volumes` those, too."""
        self._run("down", *(["--volumes"] if volumes else []))

    def _check_entrypoint(self) -> None:
        """Fail before running brokers are replaced by ones that refuse to start without SECURE=1."""
        self._run("run", "--rm", "--no-deps", "-T", "broker-1", "--version")

    def _container(self, service: str) -> str:
        return _ask([*self._compose, "ps", "--quiet", service], self._environment()).strip()

    def _run(self, *arguments: str) -> None:
        _call([*self._compose, *arguments], self._environment())

    def _environment(self) -> dict[str, str]:
        """What docker-compose.yml takes from it."""
        found = dict(os.environ)
        found["MILLPOND_CERTIFICATES"] = str(CERTIFICATES)
        found["MILLPOND_GATEWAY_PORT"] = str(self._gateway)
        found["MILLPOND_MQTT_PORT"] = str(self._mqtt)
        found["MILLPOND_KAFKA_PORT"] = str(self._kafka)
        for broker in BROKERS:
            found[f"MILLPOND_HOST_{broker}"] = self._hosts[broker]
            found[f"MILLPOND_PORT_{broker}"] = str(self._ports[broker])
            found[f"MILLPOND_HTTP_PORT_{broker}"] = str(self._ports[broker] + HTTP_OFFSET)
            found[f"MILLPOND_DIRECT_PORT_{broker}"] = str(self._ports[broker] + DIRECT_OFFSET)
        return found


def _issue_certificates() -> None:
    """Create or renew the certificates. Only a container's root can give the key to the brokers' user."""
    SECRETS.mkdir(mode=0o700, exist_ok=True)
    as_root = ("--user", "0:0", "--network", "none", "--rm", "--entrypoint", "python3")
    script = ("/opt/millpond/certificates.py", f"/secrets/{CERTIFICATES.name}")
    _call(["docker", "run", *as_root, "--volume", f"{SECRETS}:/secrets", IMAGE, *script])


def _find_compose() -> tuple[str, ...]:
    """v2 if docker has it, else v1. Raises Failed where there is neither, or no engine."""
    if shutil.which("docker") is None:
        raise Failed("docker was not found: install Docker Engine and compose (docs/operate/docker.md)")
    engine = subprocess.run(["docker", "info"], capture_output=True, text=True, check=False)
    if engine.returncode:
        raise Failed(f"no Docker engine answers: {(engine.stderr or engine.stdout).strip().splitlines()[-1]}")
    if not subprocess.run(["docker", "compose", "version"], capture_output=True, check=False).returncode:
        return ("docker", "compose")
    if shutil.which("docker-compose") is None:
        raise Failed("neither `docker compose` nor docker-compose was found: install one of them")
    return ("docker-compose",)


def _health(container: str) -> str:
    """healthy, unhealthy, starting; or what the container does instead."""
    told = _ask(["docker", "inspect", "--format", "{{json .State}}", container])
    state = json.loads(told)
    return str(state["Health"]["Status"] if state["Running"] else state["Status"])


def _call(command: Sequence[str], environment: dict[str, str] | None = None) -> None:
    done = subprocess.run(command, cwd=ROOT, env=environment, stdin=subprocess.DEVNULL, check=False)
    if done.returncode:
        raise Failed(f"`{' '.join(command)}` exited with status {done.returncode}")


def _ask(command: Sequence[str], environment: dict[str, str] | None = None) -> str:
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
    if done.returncode:
        raise Failed(f"`{' '.join(command)}`: {done.stderr.strip()}")
    return done.stdout


def main() -> int:
    """The command; its exit status."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("do", choices=("up", "down"))
    parser.add_argument("--project", default="millpond", help="compose's name for all of it")
    parser.add_argument("--compose", default="", help="the command; found if not given")
    parser.add_argument("--port", type=int, default=7070, help="of broker 1; the others add 10")
    parser.add_argument("--names", action="store_true", help="brokers are broker-1, … to their clients")
    parser.add_argument("--secure", action="store_true", help="encrypt all connections")
    parser.add_argument("--volumes", action="store_true", help="down: the data, too")
    arguments = parser.parse_args()
    try:
        cluster = Cluster(
            arguments.project,
            arguments.compose,
            arguments.port,
            names=arguments.names,
            secure=arguments.secure,
        )
        if arguments.do == "up":
            cluster.up()
        else:
            cluster.down(volumes=arguments.volumes)
    except Failed as failed:
        print(f"make {arguments.do}: {failed}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130
    return 0


if __name__ == "__main__":
    sys.exit(main())
