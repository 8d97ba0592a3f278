"""Writes the configuration files of a local cluster's brokers, and the secret that they share."""

from __future__ import annotations

import json
import secrets
import tomllib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

from millpond._local.atomic_file import write_whole
from millpond._local.ports import LOOPBACK, free_ports
from millpond._local.up.checks import CONFIG, SECRET
from millpond.wire.errors import InvalidConfig
from millpond.wire.text_files import read_text

_OWN_KEYS: Final = (
    "broker.id",
    "broker.data_dir",
    "broker.listen",
    "cluster.peer_listen",
    "cluster.peer_advertise",
    "cluster.voters",
    "cluster.secret_file",
    "http.listen",
)


HEAD: Final = """\
# Written at every start by `millpond up`. In a copy of this directory, or after it was moved, data_dir and
# secret_file mean the files that are there, whatever path stands here.
# Written in: {home}

"""
"""The first lines of a configuration file. A broker compares the directory in the last line with the one that
the file is in. If they are equal, the directory was neither copied nor moved.
"""


class Addresses(NamedTuple):
    """The addresses on which one broker listens, each as host:port."""

    client: str
    peer: str
    http: str


def existing_broker_count(directory: Path) -> int:
    """The number of brokers of the existing cluster in a directory, or 0 if there is none.

    If directories of brokers were deleted, the voters in the remaining configuration files tell the number.
    """
    there = [path.parents[1] for path in directory.glob("broker-*/data/metadata")]
    return max([len(there), *(len(_read_cluster_section(home).get("voters", ())) for home in there)])


def check_broker_count(directory: Path, count: int, voters: int | None = None) -> None:
    """Raise InvalidConfig if a directory has a cluster with another number of brokers.

    If `voters` is given, the cluster may grow, since the added brokers do not become voters.
    """
    before = existing_broker_count(directory)
    if before not in (0, count) and (voters is None or before > count):
        raise InvalidConfig(key="brokers", reason=f"{directory} has a cluster of {before}, not {count}")


def write_configs(
    directory: Path,
    count: int,
    config: Mapping[str, Any],
    voters: int | None = None,
    *,
    addresses: Sequence[Addresses] | None = None,
) -> None:
    """Write the configuration file of every broker, and the shared secret.

    The first `voters` brokers vote, by default all. Without `addresses`, free ports are chosen, but existing
    voters keep the addresses by which the others know them. Raises the InvalidConfig errors of a broker.
    """
    for key in _OWN_KEYS:
        if key in config:
            raise InvalidConfig(key=key, reason="is set by LocalCluster")
    homes = [directory / f"broker-{number}" for number in range(1, count + 1)]
    if addresses is None:
        # The voters' metadata store the addresses by which they reach each other, so those must be kept.
        known = _peer_addresses(homes) if count > 1 else {}
        chosen = enumerate(free_addresses(count), 1)
        addresses = [own._replace(peer=known.get(number, own.peer)) for number, own in chosen]
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    together: dict[str, Any] = {}
    if count > 1:
        secret = directory / SECRET
        _create_secret_if_missing(secret)
        together = {
            "cluster.voters": [f"{number}@{own.peer}" for number, own in enumerate(addresses[:voters], 1)],
            "cluster.secret_file": str(secret),
        }
    for number, (home, where) in enumerate(zip(homes, addresses, strict=True), 1):
        home.mkdir(exist_ok=True)
        own = {
            "broker.id": number,
            "broker.data_dir": str(home / "data"),
            "broker.listen": where.client,
            "cluster.peer_listen": where.peer,
            "http.listen": where.http,
        }
        _write_config(home / CONFIG, own | together | dict(config))


def free_addresses(count: int) -> list[Addresses]:
    """Return unused addresses for `count` brokers."""
    ports = iter(free_ports(3 * count))
    return [Addresses(*(f"{LOOPBACK}:{next(ports)}" for _ in range(3))) for _ in range(count)]


def _create_secret_if_missing(path: Path) -> None:
    # An empty file was left by a start that was killed while it wrote the secret. No broker has used it.
    if not path.exists() or not path.stat().st_size:
        write_whole(path, secrets.token_hex(), 0o600)


def _peer_addresses(homes: Sequence[Path]) -> dict[int, str]:
    """The addresses by which existing voters know each other, by broker id.

    If a broker's own directory was lost, its address is taken from the configuration of the others.
    """
    own: dict[int, str] = {}
    told: dict[int, str] = {}
    for number, home in enumerate(homes, 1):
        if not (home / "data" / "metadata").exists():
            continue
        cluster = _read_cluster_section(home)
        if isinstance(address := cluster.get("peer_listen"), str):
            own[number] = address
        for voter in cluster.get("voters", ()):
            broker, _, address = str(voter).partition("@")
            if broker.isdecimal() and address:
                told[int(broker)] = address
    return told | own


def _read_cluster_section(home: Path) -> Mapping[str, Any]:
    """The [cluster] section of a broker's configuration, or an empty mapping if it cannot be read."""
    try:
        cluster = tomllib.loads(read_text(home / CONFIG))["cluster"]
    except (OSError, ValueError, KeyError):
        return {}
    return cluster if isinstance(cluster, dict) else {}


def _write_config(path: Path, config: Mapping[str, Any]) -> None:
    sections: dict[str, list[str]] = {}
    for key, value in config.items():
        section, _, name = key.partition(".")
        sections.setdefault(section, []).append(f"{json.dumps(name)} = {_toml_value(key, value)}")
    text = "\n".join(
        "\n".join((f"[{json.dumps(section)}]", *lines, "")) for section, lines in sections.items()
    )
    write_whole(path, HEAD.format(home=_toml_value("home", path.parent)) + text)
    # Load the file to report its errors here. The output of a broker that fails to start is harder to read.
    from millpond_broker.config import load  # noqa: PLC0415 - the server, only when brokers are started

    load(path, {}, {})


def _toml_value(key: str, value: object) -> str:
    if isinstance(value, bool | int | float):
        return str(value).lower()
    if isinstance(value, str | Path):
        return json.dumps(str(value), ensure_ascii=False).replace("\x7f", "\\u007f")
    if isinstance(value, list | tuple):
        return f"[{', '.join(_toml_value(key, item) for item in value)}]"
    raise InvalidConfig(key=key, reason=f"{value!r} cannot be written to a configuration file")
