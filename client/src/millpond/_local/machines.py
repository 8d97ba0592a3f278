"""Writes the directory of `millpond init`: a folder for each machine, and one for the administrator.

admin/machines.json         the machines, their ids and the voters
admin/certs/                the authority, and the certificates that it has signed
admin/secret, first-token   what every machine gets a copy of
admin/ca.crt, token, env    what the administrator's commands need
admin/ca-browser.crt        what the administrator's browser trusts
HOST/                       see `machine_files`

A machine's folder can be written again from `admin/`. The only files that are ever replaced are certificates
and the list of machines, and, by `upgrade`, the scripts, the units and `admin/env`. Since browsers trust the
authority, it signs only for names like those of the machines.
"""

from __future__ import annotations

import json
import secrets
import shlex
import shutil
import subprocess
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict, replace
from pathlib import Path
from typing import Final, NamedTuple

from millpond._local.atomic_file import sync_directory, write_whole
from millpond._local.certificates import Authority, Issued, checked_scope, scopes_for
from millpond._local.machine_files import (
    CERTIFICATE,
    GATEWAY,
    ID_STEP,
    PORT_STEP,
    Layout,
    Machine,
    replacing_certificate,
    scripts_of,
    settings_of,
)
from millpond._platform import system
from millpond.wire.credentials import SECRET_BYTES, make_token
from millpond.wire.errors import InvalidConfig
from millpond.wire.text_files import read_text

ADMIN: Final = "admin"
RECORD: Final = "machines.json"
PRIVATE_FILE: Final = 0o600
PRIVATE_FOLDER: Final = 0o700
INSTALL_SECONDS_MAX: Final = 60.0
"""How long installing a certificate on one machine may take, so that the other machines get theirs too."""
_PORT_MAX: Final = 65535
_AS_ROOT: Final = 'if [ "$(id -u)" = 0 ]; then sh -s; else sudo -n sh -s; fi'
_UNREACHABLE: Final = ("0.0.0.0", "::")  # noqa: S104 - refused, not bound


class Written(NamedTuple):
    """A machine whose folder was written, and its certificate."""

    machine: Machine
    certificate: Issued


def create(
    directory: Path,
    hosts: Sequence[str],
    *,
    port: int,
    program: str,
    days: int,
    allowed: Sequence[str] = (),
    brokers_per_machine: int = 1,
) -> tuple[Layout, list[Written]]:
    """Write the directory of a new cluster, completely or not at all. Raises InvalidConfig and OSError.

    Each host is NAME[,NAME…]. `allowed` has further domains and networks for which the authority may sign.
    """
    if directory.exists() or directory.is_symlink():
        reason = "exists already; use --add, --renew or --upgrade for that cluster, or another --directory"
        raise InvalidConfig(key=str(directory), reason=reason)
    voters = max(count for count in (1, 3, 5) if count <= len(hosts))
    layout = _with_machines(Layout((), voters, port, program, brokers_per_machine), hosts)
    directory.parent.mkdir(parents=True, exist_ok=True)
    draft = Path(tempfile.mkdtemp(prefix=f".{directory.name}-", dir=directory.parent))
    try:
        write_whole(draft / ".gitignore", "# These files are secret.\n*\n", PRIVATE_FILE)
        admin = draft / ADMIN
        for folder in (admin, admin / "certs"):
            folder.mkdir(PRIVATE_FOLDER)
        names = [name for machine in layout.machines for name in machine.names]
        authority = Authority(admin / "certs", [*scopes_for(names), *map(checked_scope, allowed)])
        token = f"{make_token('first', secrets.token_bytes(SECRET_BYTES))}\n"
        for name, text in (
            ("secret", f"{secrets.token_hex()}\n"),
            ("first-token", token),
            ("token", token),
            ("ca.crt", read_text(authority.certificate)),
            (authority.for_browsers.name, read_text(authority.for_browsers)),
            ("env", _environment(layout, directory.absolute() / ADMIN)),
        ):
            write_whole(admin / name, text, PRIVATE_FILE)
        written = _write_machines(draft, layout, layout.machines, days)
        draft.rename(directory)
    except BaseException:  # of any kind; re-raised
        shutil.rmtree(draft, ignore_errors=True)
        raise
    sync_directory(directory.parent)
    return layout, written


def add(directory: Path, hosts: Sequence[str], *, days: int) -> tuple[Layout, list[Written]]:
    """Write the folders of further machines, which do not vote. Raises InvalidConfig and OSError."""
    with _opened(directory) as before:
        layout = _with_machines(before, hosts)
        added = layout.machines[len(before.machines) :]
        for machine in added:
            if (directory / machine.folder).exists():
                raise InvalidConfig(key=str(directory / machine.folder), reason="exists already")
        return layout, _write_machines(directory, layout, added, days)


def renew(directory: Path, hosts: Sequence[str], *, days: int) -> tuple[Layout, list[Written]]:
    """Renew the certificates of `hosts`, or of all machines if it is empty, and write the files that their
    folders lack. Further names given for a host are added to its certificate. Raises InvalidConfig and
    OSError.
    """
    with _opened(directory) as before:
        known = {machine.host: machine for machine in before.machines}
        given = [_names_of(host) for host in hosts]
        for host, *others in given:
            if host not in known:
                raise InvalidConfig(key=host, reason=f"is none of the machines, {', '.join(known)}")
            known[host] = replace(known[host], names=tuple(dict.fromkeys((*known[host].names, *others))))
        layout = replace(before, machines=tuple(known.values()))
        chosen = [known[host] for host in dict.fromkeys(names[0] for names in given) or known]
        for machine in chosen:
            if not (key := directory / ADMIN / "certs" / f"{machine.folder}.key").is_file():
                reason = f"is missing, and a new key would not fit; copy broker.key of {machine.host} there"
                raise InvalidConfig(key=str(key), reason=reason)
        return layout, _write_machines(directory, layout, chosen, days)


def upgrade(directory: Path, brokers_per_machine: int | None) -> Layout:
    """Replace the scripts and units in all folders by those of this version, and write what the folders lack.
    Optionally raise the number of brokers on each machine. Raises InvalidConfig and OSError.
    """
    admin = directory / ADMIN
    with _opened(directory) as before:
        layout = replace(before, brokers_per_machine=brokers_per_machine or before.brokers_per_machine)
        if layout.brokers_per_machine < before.brokers_per_machine:
            reason = f"is {before.brokers_per_machine} already, and can only be raised"
            raise InvalidConfig(key="--brokers-per-machine", reason=reason)
        _check_room(layout)
        copies = {machine: _copies_for(admin, machine) for machine in layout.machines}
        _store(admin, layout)
        write_whole(admin / "env", _environment(layout, admin.absolute()), PRIVATE_FILE)
        for machine in layout.machines:
            scripts = scripts_of(layout, machine)
            files = scripts | settings_of(layout, machine) | copies[machine]
            _write_folder(directory / machine.folder, files, replaced=list(scripts))
        sync_directory(directory)
        return layout


def allow(directory: Path, allowed: Sequence[str]) -> list[str]:
    """Let the authority sign for further domains and networks. Raises InvalidConfig and OSError.

    Return the file names of the CA certificates that have changed. Whoever trusts the authority needs the new
    files.
    """
    with _opened(directory) as layout:
        authority = Authority(directory / ADMIN / "certs")
        changed = authority.allow([checked_scope(each) for each in allowed])
        for path in changed:
            machines = layout.machines if path == authority.certificate else ()
            for folder in (ADMIN, *(machine.folder for machine in machines)):
                if (directory / folder).is_dir():
                    write_whole(directory / folder / path.name, read_text(path), PRIVATE_FILE)
        return [path.name for path in changed]


def install_certificate(written: Written) -> str | None:
    """Replace the certificate on a machine over SSH, without any prompt. Return why that failed, or None.

    Nothing else is changed or started there, and the private key is not sent.
    """
    machine, issued = written
    script = replacing_certificate(read_text(issued.certificate), read_text(issued.key))
    command = ["ssh", "-o", "BatchMode=yes", "--", machine.host, _AS_ROOT]
    try:
        done = subprocess.run(  # noqa: S603 - the host is a checked name, and no local shell reads it
            command, input=script, capture_output=True, text=True, timeout=INSTALL_SECONDS_MAX, check=False
        )
    except subprocess.TimeoutExpired:
        return f"no answer within {INSTALL_SECONDS_MAX:g} s"
    except OSError as error:
        return f"ssh cannot be run: {error.strerror}"
    if done.returncode == 0:
        return None
    return done.stderr.strip().rpartition("\n")[2] or f"ssh ended with status {done.returncode}"


def _names_of(host: str) -> tuple[str, ...]:
    return tuple(dict.fromkeys(name.strip().lower() for name in host.split(",")))


def _with_machines(layout: Layout, hosts: Sequence[str]) -> Layout:
    machines = list(layout.machines)
    for names in map(_names_of, hosts):
        machine = Machine(id=max((each.id for each in machines), default=0) + 1, names=names)
        host = machine.host
        is_alone = len(layout.machines) + len(hosts) == 1
        if host in _UNREACHABLE or host.startswith("*") or (host == "localhost" and not is_alone):
            raise InvalidConfig(key=host, reason="is not a name by which other machines can reach one")
        if machine.folder == ADMIN:
            reason = "is the name of the administrator's folder; give the machine's full name or address"
            raise InvalidConfig(key=host, reason=reason)
        if any(host == each.host for each in machines):
            raise InvalidConfig(key=host, reason="is in the cluster already")
        machines.append(machine)
    grown = replace(layout, machines=tuple(machines))
    _check_room(grown)
    return grown


def _check_room(layout: Layout) -> None:
    """Refuse a layout whose further brokers would lack ports, or ids of their own."""
    last_port = layout.port + (layout.brokers_per_machine - 1) * PORT_STEP + GATEWAY
    if last_port > _PORT_MAX:
        reason = f"needs the ports from {layout.port} to {last_port}, but they end at {_PORT_MAX}"
        raise InvalidConfig(key="--brokers-per-machine", reason=reason)
    if layout.brokers_per_machine > 1 and len(layout.machines) > ID_STEP:
        raise InvalidConfig(key="--brokers-per-machine", reason=f"is for at most {ID_STEP} machines")


@contextmanager
def _opened(directory: Path) -> Iterator[Layout]:
    """Yield the stored layout, and lock the directory against other commands during the block."""
    admin = directory / ADMIN
    for name in (RECORD, "secret", "first-token", "certs/ca.crt", "certs/ca.key"):
        # A missing authority must not be created again: the running brokers would not trust the new one.
        if not (admin / name).is_file():
            reason = "is missing; with --directory, name the directory that `millpond init` has written"
            raise InvalidConfig(key=str(admin / name), reason=reason)
    with (admin / "secret").open("rb") as locked:
        try:
            system.lock(locked.fileno())
        except BlockingIOError:
            raise InvalidConfig(key=str(directory), reason="another `millpond init` is changing it") from None
        try:
            stored = json.loads(read_text(admin / RECORD))
            machines = tuple(Machine(int(it["id"]), tuple(it["names"])) for it in stored["machines"])
            layout = Layout(
                machines,
                voters=int(stored["voters"]),
                port=int(stored["port"]),
                program=str(stored["program"]),
                brokers_per_machine=int(stored.get("brokers_per_machine", 1)),  # earlier versions lack it
            )
        except (ValueError, KeyError, TypeError) as error:
            raise InvalidConfig(key=str(admin / RECORD), reason=f"is damaged: {error}") from None
        yield layout


def _write_machines(directory: Path, layout: Layout, machines: Sequence[Machine], days: int) -> list[Written]:
    """Issue the certificates of `machines`, store the layout, and write the machines' folders.

    The layout is stored before the folders, so that after an interruption no id is given twice, and `renew`
    can complete the folders.
    """
    admin = directory / ADMIN
    authority = Authority(admin / "certs")
    authority.check_names([name for machine in machines for name in machine.names])
    written = [Written(machine, authority.broker(machine.names, days)) for machine in machines]
    _store(admin, layout)
    for machine in machines:
        files = scripts_of(layout, machine) | settings_of(layout, machine) | _copies_for(admin, machine)
        _write_folder(directory / machine.folder, files, replaced=[CERTIFICATE])
    sync_directory(directory)
    return written


def _store(admin: Path, layout: Layout) -> None:
    write_whole(admin / RECORD, json.dumps(asdict(layout), indent=2) + "\n", PRIVATE_FILE)


def _copies_for(admin: Path, machine: Machine) -> dict[str, str]:
    """Return the secrets and certificates that a machine gets, by the names of their files there."""
    originals = {
        "secret": admin / "secret",
        "first-token": admin / "first-token",
        "ca.crt": admin / "certs" / "ca.crt",
        "broker.key": admin / "certs" / f"{machine.folder}.key",
        CERTIFICATE: admin / "certs" / f"{machine.folder}.crt",
    }
    return {name: read_text(path) for name, path in originals.items()}


def _write_folder(folder: Path, files: Mapping[str, str], *, replaced: Sequence[str]) -> None:
    """Write the files that the folder lacks, and those that are to be replaced."""
    folder.mkdir(PRIVATE_FOLDER, exist_ok=True)
    for name, text in files.items():
        if name in replaced or not (folder / name).exists():
            write_whole(folder / name, text, PRIVATE_FILE)


def _environment(layout: Layout, admin: Path) -> str:
    return f"""\
# Makes the commands in this shell act as the cluster's administrator. Read it with: . {ADMIN}/env
# bash and zsh say where this file is now. Other shells need the place where it was written.
if [ -n "${{BASH_SOURCE:-}}${{ZSH_VERSION:-}}" ]; then
    millpond_admin=$(CDPATH= cd -- "$(dirname -- "${{BASH_SOURCE:-$0}}")" >/dev/null && pwd)
else
    millpond_admin={shlex.quote(str(admin))}
fi
if [ ! -e "$millpond_admin/ca.crt" ]; then
    echo "$millpond_admin has moved: use bash or zsh, or run 'millpond init --upgrade' in the new place" >&2
    return 1
fi
export MILLPOND_BOOTSTRAP={shlex.quote(layout.bootstrap)}
export MILLPOND_CA="$millpond_admin/ca.crt"
export MILLPOND_TOKEN_FILE="$millpond_admin/token"
unset MILLPOND_TOKEN millpond_admin
"""
