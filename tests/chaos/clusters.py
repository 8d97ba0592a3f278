"""The cluster of a chaos run, and its cleanup: either a temporary one, or the user's running one."""

from __future__ import annotations

import argparse
import asyncio
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from docker import DockerClient
from docker.errors import APIError

import millpond
from millpond.errors import MillpondError, UnknownTopic
from tests.chaos.containers import PROJECT_LABEL, ChaosError, Containers
from tests.chaos.interrupts import interruptible

ROOT: Final = Path(__file__).parents[2]
ADMIN_TOKEN: Final = "/var/lib/millpond/admin-token"
CREDENTIALS: Final = ("CA", "TLS", "CERTIFICATE", "KEY", "TOKEN", "TOKEN_FILE", "USER", "PASSWORD")
COMPOSE_SECONDS_MAX: Final = 1800.0
"""The first run builds the image."""
DELETE_SECONDS_MAX: Final = 120.0
"""All brokers may have just restarted."""
IMAGE: Final = "millpond:chaos"
"""Rebuilding the user's image would upgrade their cluster at its next `docker compose up`."""
REMOVE_ATTEMPTS: Final = 3
"""After Ctrl-C, Docker may still be creating a container."""
ERROR_LINES: Final = 10
PROGRESS_SECONDS: Final = 10.0
"""The interval between progress lines while Compose runs."""
PROGRESS_CHARACTERS_MAX: Final = 90


@contextmanager
def temporary(docker: DockerClient, options: argparse.Namespace, directory: Path) -> Iterator[Containers]:
    """Create a cluster, and remove it afterwards. Raises ChaosError if any part of it already exists."""
    if existing := resources_of(docker, options.project):
        raise ChaosError(
            f"the Compose project {options.project} already exists, and was left untouched:"
            f" {', '.join(existing)}\n"
            f"  To test it while it is running: make chaos RUNNING=1 PROJECT={options.project}\n"
            '  To test a temporary cluster:    make chaos CHAOS_ARGS="--project another-name"'
        )
    _use_credentials({})
    print(f"Building the image and starting a temporary cluster ({options.project})", flush=True)
    try:
        with interruptible():
            _compose(options, directory, "up")
            containers = Containers(docker, options.project)
        yield containers
    finally:
        if options.keep:
            print(f"Kept the cluster. To remove it: make down VOLUMES=1 PROJECT={options.project}")
        else:
            _remove(docker, options, directory)
            print("Removed the temporary cluster.")


@contextmanager
def running(docker: DockerClient, project: str, topic: str, directory: Path) -> Iterator[Containers]:
    """Use an existing cluster. Afterwards, all its brokers are running and `topic` is deleted."""
    containers = Containers(docker, project)
    _use_credentials(_credentials_of(containers, directory))
    print(f"Testing the running cluster {project} at {containers.bootstrap}, with the topic {topic}")
    try:
        yield containers
    finally:
        containers.heal()
        asyncio.run(_delete(containers.bootstrap, topic))
        print(f"All three brokers are running, and the topic {topic} is deleted.")


def resources_of(docker: DockerClient, project: str) -> list[str]:
    """Return the containers, volumes and networks that Compose might treat as this project's.

    Compose also adopts unlabelled ones by name, and 1.29 tries the project's name without - and _ too.
    """
    spellings = (project, re.sub("[-_]", "", project))
    prefixes = tuple(f"{spelling}_" for spelling in spellings)
    labels = [(it["Names"][0].lstrip("/"), it["Labels"]) for it in docker.api.containers(all=True)]
    labels += [(it["Name"], it["Labels"]) for it in docker.api.volumes()["Volumes"] or ()]
    labels += [(it["Name"], it["Labels"]) for it in docker.api.networks()]
    return sorted(
        name
        for name, its in labels
        if name.startswith(prefixes) or (its or {}).get(PROJECT_LABEL) in spellings
    )


def _remove(docker: DockerClient, options: argparse.Namespace, directory: Path) -> None:
    for _ in range(REMOVE_ATTEMPTS):
        # `compose down` skips the one-off container that an interrupted `up` can leave.
        # The project's label is not enough: any container of an image that Compose built inherits it.
        one_off = [f"{PROJECT_LABEL}={options.project}", "com.docker.compose.oneoff=True"]
        for container in docker.api.containers(all=True, filters={"label": one_off}):
            with suppress(APIError):  # it may be removing itself; the result is checked below
                docker.api.remove_container(container["Id"], v=True, force=True)
        _compose(options, directory, "down", "--volumes")
        if not (left := resources_of(docker, options.project)):
            return
    raise ChaosError(f"cannot remove the temporary cluster: {', '.join(left)}")


def _compose(options: argparse.Namespace, directory: Path, action: str, *flags: str) -> None:
    command = [sys.executable, "deploy/docker/cluster.py", action, *flags, "--project", options.project]
    command += ["--port", str(options.port), "--compose", os.environ.get("COMPOSE", "")]
    path = directory / f"compose-{action}.log"
    with path.open("wb") as log:
        process = subprocess.Popen(
            command,
            cwd=ROOT,
            env=os.environ | {"MILLPOND_IMAGE": IMAGE},
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
    try:
        _wait_with_progress(process, path)
    except subprocess.TimeoutExpired:
        raise ChaosError(f"`compose {action}` took more than {COMPOSE_SECONDS_MAX:.0f} s") from None
    finally:
        if process.poll() is None:  # Compose must not keep creating containers during the cleanup
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()
    if process.returncode:
        last_lines = path.read_text(errors="replace").splitlines()[-ERROR_LINES:]
        raise ChaosError("\n  ".join([f"`compose {action}` failed:", *last_lines]))


def _wait_with_progress(process: subprocess.Popen[bytes], log: Path) -> None:
    """Wait for the process, and regularly print the last line of its log. Raises TimeoutExpired."""
    began_at = time.monotonic()
    while True:
        try:
            process.wait(PROGRESS_SECONDS)
        except subprocess.TimeoutExpired:
            seconds = time.monotonic() - began_at
            if seconds >= COMPOSE_SECONDS_MAX:
                raise
            text = re.sub(r"\x1b\[[0-9;]*[A-Za-z]", "", log.read_text(errors="replace"))  # terminal codes
            *_, line = "", *text.strip().splitlines()
            with suppress(OSError):  # the terminal may be closed, and the cleanup must still finish
                print(f"{seconds:5.0f} s  {line.strip()[:PROGRESS_CHARACTERS_MAX]}", flush=True)
        else:
            return


def _credentials_of(containers: Containers, directory: Path) -> dict[str, str]:
    found = {}
    if token := containers.read(1, ADMIN_TOKEN):
        found["MILLPOND_TOKEN"] = token.strip()
    ca_path = containers.environment(1).get("MILLPOND_TLS__PEER_CA")
    if ca_path and (certificate := containers.read(1, ca_path)):
        (directory / "ca.crt").write_text(certificate)
        found["MILLPOND_CA"] = str(directory / "ca.crt")
    return found


def _use_credentials(variables: dict[str, str]) -> None:
    """Set them for this process and its clients. Those of the user's shell may be for another cluster."""
    for name in CREDENTIALS:
        os.environ.pop(f"MILLPOND_{name}", None)
    os.environ.update(variables)


async def _delete(bootstrap: str, topic: str) -> None:
    try:
        async with millpond.connect(bootstrap, timeout=DELETE_SECONDS_MAX) as client:
            with suppress(UnknownTopic):
                await client.admin.delete_topic(topic)
    except MillpondError as error:
        raise ChaosError(f"cannot delete the test topic {topic}: {error}") from error
