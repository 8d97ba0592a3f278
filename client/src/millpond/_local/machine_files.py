"""The texts in a machine's folder: the broker's settings, the systemd units, and the script that installs
them.
"""

from __future__ import annotations

import hashlib
import json
from dataclasses import dataclass
from typing import Final

CERTIFICATE: Final = "broker.crt"
PEERS, METRICS, DIRECT, DIRECT_PEERS, GATEWAY = range(1, 6)
"""How far each port is above that for clients."""


@dataclass(frozen=True)
class Machine:
    """A machine with one broker. Others reach it by the first of its names; its certificate has them all."""

    id: int
    names: tuple[str, ...]

    @property
    def host(self) -> str:
        """The name or address by which others reach it."""
        return self.names[0]

    @property
    def folder(self) -> str:
        """The name of its folder. scp would take a colon for the end of a host."""
        return self.host.replace(":", "_")

    def address(self, port: int) -> str:
        """Return host:port."""
        return f"[{self.host}]:{port}" if ":" in self.host else f"{self.host}:{port}"


@dataclass(frozen=True)
class Layout:
    """The machines of a cluster. The first `voters` of them vote. `program` is the path of the command."""

    machines: tuple[Machine, ...]
    voters: int
    port: int
    program: str

    @property
    def bootstrap(self) -> str:
        """The addresses at which clients find the cluster."""
        return ",".join(machine.address(self.port) for machine in self.machines[: max(3, self.voters)])


def files_of(layout: Layout, machine: Machine) -> dict[str, str]:
    """Return the texts by the names of their files."""
    gateway = f"{'[::]' if ':' in machine.host else '0.0.0.0'}:{layout.port + GATEWAY}"  # noqa: S104 - for others
    return {
        "broker.toml": _settings(layout, machine),
        "millpond-broker.service": _BROKER_UNIT.format(program=layout.program),
        "millpond-gateway.service": _GATEWAY_UNIT.format(
            program=layout.program, bootstrap=layout.bootstrap, listen=gateway
        ),
        "install.sh": _INSTALL.replace("@PROGRAM@", layout.program).replace("@HOST@", machine.host),
    }


def replacing_certificate(certificate: str, key: str) -> str:
    """Return a script that replaces the installed certificate, if the machine has the key for it."""
    key_hash = hashlib.sha256(key.encode()).hexdigest()
    return f"""\
set -eu
cd "${{DESTDIR:-}}/etc/millpond"
if [ "$(sha256sum < broker.key)" != "{key_hash}  -" ]; then
    echo "$PWD belongs to another machine or cluster" >&2
    exit 1
fi
cat > {CERTIFICATE}.new <<'END'
{certificate.strip()}
END
chmod 644 {CERTIFICATE}.new
sync {CERTIFICATE}.new
mv {CERTIFICATE}.new {CERTIFICATE}
"""


def _settings(layout: Layout, machine: Machine) -> str:
    port = layout.port
    voters = [f"{each.id}@{each.address(port + PEERS)}" for each in layout.machines[: layout.voters]]
    return f"""\
# The broker on {machine.host}. After a change: systemctl restart millpond-broker

[broker]
id = {machine.id}
data_dir = "/var/lib/millpond"
listen = "0.0.0.0:{port}"
advertise = "{machine.address(port)}"
direct_port = {port + DIRECT}

[cluster]
peer_listen = "0.0.0.0:{port + PEERS}"
peer_advertise = "{machine.address(port + PEERS)}"
direct_port = {port + DIRECT_PEERS}
voters = {json.dumps(voters)}
secret_file = "/etc/millpond/secret"

[tls]
certificate = "/etc/millpond/broker.crt"
key = "/etc/millpond/broker.key"
peer_ca = "/etc/millpond/ca.crt"

[security]
required = true
first_token_file = "/etc/millpond/first-token"

[http]
listen = "127.0.0.1:{port + METRICS}"  # metrics and health checks, without encryption or sign-in
"""


_BROKER_UNIT: Final = """\
[Unit]
Description=millpond broker
Wants=network-online.target
After=network-online.target time-sync.target
StartLimitIntervalSec=0

[Service]
Type=exec
User=millpond
Group=millpond
ExecStart={program} broker --config /etc/millpond/broker.toml
Restart=on-failure
RestartSec=2
# Status 2 means that the settings are invalid.
RestartPreventExitStatus=2
# The broker stops its own child processes, and may take limits.stop_timeout_ms to hand over.
KillMode=mixed
TimeoutStopSec=60
LimitNOFILE=65536
StateDirectory=millpond
StateDirectoryMode=0700
UMask=0077
NoNewPrivileges=yes
PrivateTmp=yes
ProtectSystem=full
ProtectHome=read-only

[Install]
WantedBy=multi-user.target
"""

_GATEWAY_UNIT: Final = """\
[Unit]
Description=millpond HTTP gateway and console
Wants=network-online.target
After=network-online.target millpond-broker.service
StartLimitIntervalSec=0

[Service]
Type=exec
# Not the broker's user, so that it can read neither the secret nor the data. It has no token either:
# callers who do not sign in would get its rights.
DynamicUser=yes
SupplementaryGroups=millpond
ExecStart={program} gateway --http {listen} \\
    --http-certificate /etc/millpond/broker.crt --http-key /etc/millpond/broker.key \\
    --bootstrap {bootstrap} --ca /etc/millpond/ca.crt
Restart=on-failure
RestartSec=2
LimitNOFILE=65536

[Install]
WantedBy=multi-user.target
"""

_INSTALL: Final = """\
#!/bin/sh
# Installs and starts the broker and the gateway of @HOST@. Run it there, as root.
# Of the files that are installed already, it replaces only the certificate.
# With DESTDIR set, it only copies the files to below that directory.
set -eu
cd "$(dirname "$0")"
etc="${DESTDIR:-}/etc/millpond"
data="${DESTDIR:-}/var/lib/millpond"
units="${DESTDIR:-}/etc/systemd/system"

fail() { echo "install.sh: $*" >&2; exit 1; }

put() { # FILE DIRECTORY MODE OWNER
    if cmp -s "$1" "$2/$1"; then return; fi
    if [ -e "$2/$1" ] && [ "$1" != broker.crt ]; then
        echo "kept $2/$1, which differs from the one in this folder"
        return
    fi
    (umask 077; cp "$1" "$2/$1.new")
    [ -n "${DESTDIR:-}" ] || chown "$4" "$2/$1.new"
    chmod "$3" "$2/$1.new"
    sync "$2/$1.new"
    mv "$2/$1.new" "$2/$1"
    echo "installed $2/$1"
}

if [ -z "${DESTDIR:-}" ]; then
    [ "$(id -u)" = 0 ] || fail "run this as root"
    [ -x @PROGRAM@ ] || fail "@PROGRAM@ is missing: install millpond there first"
fi
if [ -e "$etc/broker.toml" ] && ! cmp -s broker.key "$etc/broker.key"; then
    fail "$etc belongs to another machine or cluster than this folder, which is for @HOST@"
fi
if [ -z "${DESTDIR:-}" ] && ! id millpond >/dev/null 2>&1; then
    useradd --system --user-group --home-dir /var/lib/millpond --shell /usr/sbin/nologin millpond
fi

(umask 022; mkdir -p "$etc" "$units" "$(dirname "$data")")
if [ ! -e "$data" ]; then
    mkdir -m 700 "$data"
    [ -n "${DESTDIR:-}" ] || chown millpond:millpond "$data"
fi
put broker.key "$etc" 640 root:millpond
put broker.crt "$etc" 644 root:root
put ca.crt "$etc" 644 root:root
put secret "$etc" 600 millpond:millpond
put first-token "$etc" 600 millpond:millpond
put broker.toml "$etc" 644 root:root
put millpond-broker.service "$units" 644 root:root
put millpond-gateway.service "$units" 644 root:root
[ -z "${DESTDIR:-}" ] || exit 0

command -v systemctl >/dev/null || fail "no systemd here: start what ExecStart says in the two units yourself"
systemctl daemon-reload
systemctl enable --now millpond-broker millpond-gateway
echo "started; the log is in: journalctl -u millpond-broker -u millpond-gateway"
"""
