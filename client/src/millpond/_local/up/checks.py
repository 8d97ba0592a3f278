"""Checks the directory of `millpond up`, which may be empty, or have a cluster, part of one, or other files.

This module does not write. It refuses unexpected changes before anything in the directory is modified,
because starting it as a different cluster could lose data.

The first start may be interrupted at any point. The directory then has, in this order:

1. Nothing, or the lock: the next start begins from scratch.
2. `cluster.json`: no broker has data yet, so ports and the number of brokers may change.
3. Directories, the secret and `broker.toml`: the same; the next start writes them again.
4. Metadata of some voters: the voters' addresses are fixed, and the next start completes the bootstrap.
5. `founded` in `cluster.json`: all brokers were ready, so each must have metadata.

Other modules take the names of the directory's files from here.
"""

from __future__ import annotations

import contextlib
import re
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

from millpond._local.up.cluster_file import BROKERS_MAX, RECORD, ClusterRecord, read_record
from millpond._platform.files import BESIDE
from millpond.wire.errors import InvalidConfig, NotADataDirectory
from millpond.wire.text_files import read_text

BROKERS: Final = 3
"""The default number of brokers: the smallest cluster that tolerates the loss of one."""
CONFIG: Final = "broker.toml"
LOG: Final = "log"
SECRET: Final = "secret"  # noqa: S105 - the name of its file
CERTIFICATES: Final = "certs"
LOCK: Final = "up.lock"
MARK: Final = "ephemeral"
"""The file that marks a temporary directory, which is removed with its cluster. It contains the directory's
path.
"""

_HOME: Final = re.compile(r"broker-([1-9][0-9]{0,8})")
_OURS: Final = frozenset(
    {".gitignore", CERTIFICATES, LOCK, MARK, RECORD, RECORD + BESIDE, SECRET, SECRET + BESIDE}
)
_IGNORED: Final = frozenset({"lost+found"})
"""Entries that belong to the file system, if the directory is its mount point."""

_OURS_IN_BROKER_DIRECTORY: Final = frozenset({"data", CONFIG, CONFIG + BESIDE, LOG, f"{LOG}.1"})
_MANUAL: Final = "docs/operate/data-loss.md, 'A `millpond up` broker is lost'"


class _ConfiguredCluster(NamedTuple):
    """The cluster settings in a broker's configuration file."""

    number: object
    peer: object
    voters: tuple[object, ...]


def broker_directories(directory: Path) -> dict[int, Path]:
    """The existing directories of brokers, by broker id."""
    if not directory.is_dir():
        return {}
    found = ((_HOME.fullmatch(path.name), path) for path in directory.iterdir())
    return dict(sorted((int(match[1]), path) for match, path in found if match is not None))


def foreign_entry(directory: Path) -> str | None:
    """The relative path of the first entry that `millpond up` did not create, or None."""
    for path in sorted(directory.iterdir()):
        if path.name in _OURS | _IGNORED:
            continue
        if _HOME.fullmatch(path.name) is None or not path.is_dir() or path.is_symlink():
            return path.name
        if inner := sorted({entry.name for entry in path.iterdir()} - _OURS_IN_BROKER_DIRECTORY - _IGNORED):
            return f"{path.name}/{inner[0]}"
    return None


def examine_directory(
    directory: Path, wanted: int | None, *, grow: bool = False, replace: int | None = None
) -> ClusterRecord:
    """Return the number of brokers in a directory, and their fixed addresses if they have any yet.

    A missing or empty directory gets `wanted` brokers, by default three. With `grow`, a smaller cluster
    gets that many too. `replace` is a broker that may start without its lost data. Raises NotADataDirectory,
    UnsupportedFormat, and InvalidConfig for unexpected changes.
    """
    record = read_record(directory)
    if record is None and directory.is_dir() and (foreign := foreign_entry(directory)) is not None:
        raise NotADataDirectory(
            path=str(directory),
            reason=f"it contains other files, such as {foreign!r}; choose another directory with --data",
        )
    there = broker_directories(directory)
    has_metadata = any((home / "data" / "metadata").exists() for home in there.values())
    if record is None:
        record = _derive_record(directory, there, wanted, has_metadata=has_metadata)
    if replace is not None and replace not in record.joining:
        _check_can_replace(directory, record, replace)
        record = record._replace(joining=(*record.joining, replace))
    if not record.is_bootstrapped and not has_metadata:
        begun = ClusterRecord(wanted or record.brokers, (), is_bootstrapped=False, is_secure=record.is_secure)
        _check_no_leftover_brokers(directory, there, begun.brokers)
        return begun
    more = range(record.brokers + 1, (wanted or 0) + 1) if grow and record.is_bootstrapped else ()
    if not more and wanted not in (None, record.brokers):
        raise InvalidConfig(
            key="brokers", reason=f"{directory} has a cluster of {record.brokers}, not {wanted}{_FOR_GOOD}"
        )
    _check_no_extra_brokers(directory, there, record.brokers)
    _check_no_broker_missing(directory, record)
    _check_configs(there, record)
    return record._replace(
        brokers=record.brokers + len(more), added=record.added + len(more), joining=(*record.joining, *more)
    )


_FOR_GOOD: Final = (
    "; --grow adds brokers to a cluster that has run. For fewer, use another directory with --data"
)


def _check_can_replace(directory: Path, record: ClusterRecord, number: int) -> None:
    """Raise InvalidConfig unless the broker's data are gone, and enough voters are left to admit it again."""
    data = directory / f"broker-{number}" / "data"
    left = set(range(1, record.initial_voters + 1)) - {number, *record.joining}
    if not record.is_bootstrapped or number > record.brokers:
        reason = f"{directory} has no broker {number} that has run"
    elif data.is_dir() and {entry.name for entry in data.iterdir()} - _IGNORED:
        reason = f"{data} is not empty; move it away if broker {number} is to start without it"
    elif 2 * len(left) <= record.initial_voters:
        reason = (
            f"more than half of the brokers that the cluster began with must have their data; see {_MANUAL}"
        )
    else:
        return
    raise InvalidConfig(key="replace", reason=reason)


# --- comparing the directory with the record -------------------------------------------------------------


def _check_no_leftover_brokers(directory: Path, there: Mapping[int, Path], count: int) -> None:
    if more := [home.name for number, home in there.items() if number > count]:
        raise InvalidConfig(
            key=str(directory),
            reason=f"an interrupted start left directories of more than {count} brokers, without metadata;"
            f" remove {', '.join(more)}, or choose another directory with --data",
        )


def _check_no_extra_brokers(directory: Path, there: Mapping[int, Path], count: int) -> None:
    if more := [home.name for number, home in there.items() if number > count]:
        raise InvalidConfig(
            key=str(directory),
            reason=f"has a cluster of {count}, and {more[0]} does not belong to it; move that away. If you"
            f" added brokers to the cluster, start each of them with: {_BY_HAND}",
        )


def _check_no_broker_missing(directory: Path, record: ClusterRecord) -> None:
    for number in range(1, record.brokers + 1):
        if (lost := missing_broker_path(directory, number, record)) is not None:
            raise InvalidConfig(
                key=str(directory),
                reason=f"has a cluster of {record.brokers}, and {lost} is missing;"
                f" {advice_for_lost_data(record)}",
            )


def missing_broker_path(directory: Path, number: int, record: ClusterRecord) -> str | None:
    """Return the missing directory or file of a broker that has run before, relative to `directory`, or None.

    The broker must not start without it: the others would refuse the broker, and a single broker would begin
    with an empty cluster.
    """
    if number in record.joining:
        return None
    name = f"broker-{number}"
    if not (directory / name).is_dir():
        return name
    # Until all brokers have been ready, a voter may not have any metadata yet. Brokers that were added later
    # are not expected to have any.
    part = (
        f"{name}/data/metadata"
        if record.is_bootstrapped and number <= record.initial_voters
        else f"{name}/data/identity"
    )
    return None if (directory / part).exists() else part


def advice_for_lost_data(record: ClusterRecord) -> str:
    """Return what the user should do when a broker's directory or metadata is missing."""
    if record.brokers == 1:
        return "restore it, or remove the whole directory to start with an empty cluster"
    return f"restore it; if it is permanently lost, start with --replace and its number, or see {_MANUAL}"


_BY_HAND: Final = "millpond broker --config broker-N/broker.toml"


def _check_configs(there: Mapping[int, Path], record: ClusterRecord) -> None:
    """Raise InvalidConfig for a changed configuration file. A missing one is written again later."""
    voters = tuple(f"{number}@{peer}" for number, peer in enumerate(record.peers[: record.initial_voters], 1))
    for number, home in there.items():
        told = _read_settings(home / CONFIG)
        if told is None or (record.joining and record.initial_voters == 1 and not told.voters):
            continue  # a single broker gets its list of voters when others are added
        expected = _ConfiguredCluster(number, record.peers[number - 1] if record.peers else told.peer, voters)
        for name, said, due in zip(_SETTINGS, told, expected, strict=True):
            if said != due:
                raise InvalidConfig(
                    key=str(home / CONFIG),
                    reason=f"{name} is {_setting_text(said)}, and was {_setting_text(due)}; restore that, or"
                    f" remove the file to have it written again. If you changed the cluster, start each"
                    f" broker by hand: {_BY_HAND}",
                )


_SETTINGS: Final = ("broker.id", "cluster.peer_listen", "cluster.voters")


def was_secure(directory: Path, record: ClusterRecord) -> bool:
    """Whether the cluster last ran in secure mode, according to `cluster.json` or else `broker.toml`."""
    if record.is_secure is not None:
        return record.is_secure
    for home in broker_directories(directory).values():
        with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
            return bool(tomllib.loads(read_text(home / CONFIG))["security"]["required"])
    return False


def _setting_text(value: object) -> str:
    return f"[{', '.join(map(str, value))}]" if isinstance(value, tuple) else str(value)


def _read_settings(path: Path) -> _ConfiguredCluster | None:
    """Read the settings of a configuration file. None if it is missing; raises InvalidConfig if it is
    damaged.
    """
    try:
        found: dict[str, Any] = tomllib.loads(read_text(path))
        cluster = found.get("cluster", {})
        return _ConfiguredCluster(
            found["broker"]["id"], cluster.get("peer_listen"), tuple(cluster.get("voters", ()))
        )
    except FileNotFoundError:
        return None
    except (ValueError, KeyError, TypeError, AttributeError):
        raise InvalidConfig(key=str(path), reason="is damaged; remove it to have it written again") from None


# --- directories without a record ------------------------------------------------------------------------


def _derive_record(
    directory: Path, there: Mapping[int, Path], wanted: int | None, *, has_metadata: bool
) -> ClusterRecord:
    """The record of a new directory, or of one without cluster.json, from its configuration files."""
    if not has_metadata:
        return ClusterRecord(
            wanted or _broker_count_of_interrupted_start(there) or BROKERS, (), is_bootstrapped=False
        )
    told = {
        number: said for number, home in there.items() if (said := _read_settings(home / CONFIG)) is not None
    }
    if not told:
        raise NotADataDirectory(
            path=str(directory),
            reason=f"neither a {RECORD} nor a {CONFIG} says how many brokers it has",
        )
    first = next(iter(told.values()))
    peers = []
    for number, voter in enumerate(first.voters, 1):
        broker, _, peer = str(voter).partition("@")
        if broker != str(number) or not peer or number > BROKERS_MAX:
            raise InvalidConfig(
                key=str(directory),
                reason=f"its voters, {_setting_text(first.voters)}, were not chosen by `millpond up`;"
                f" start each broker with: {_BY_HAND}",
            )
        peers.append(peer)
    initial_voters = len(peers)
    while 0 < len(peers) < BROKERS_MAX and (said := told.get(len(peers) + 1)) and said.voters == first.voters:
        if not isinstance(said.peer, str) or said.peer in peers:
            break
        peers.append(said.peer)
    return ClusterRecord(
        max(1, len(peers)),
        tuple(peers) if len(peers) > 1 else (),
        is_bootstrapped=False,
        added=len(peers) - initial_voters,
    )


def _broker_count_of_interrupted_start(there: Mapping[int, Path]) -> int | None:
    """The number of brokers requested by an earlier start that ended before any broker had data."""
    for home in there.values():
        try:
            told = _read_settings(home / CONFIG)
        except InvalidConfig:  # the start was interrupted while it wrote this file
            continue
        if told is not None:
            return max(1, len(told.voters))
    return None
