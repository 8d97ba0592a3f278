"""Makes the files of a machine's folder for `millpond init`: the settings of its brokers, and the script that
installs them together with the units of `systemd_units`.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from millpond._local import systemd_units

CERTIFICATE: Final = "broker.crt"
PEERS, METRICS, DIRECT, DIRECT_PEERS, GATEWAY = range(1, 6)
"""The offset of each further port of a broker from its port for clients."""
PORT_STEP: Final = 10
"""The distance between the ports of two consecutive brokers on one machine."""
ID_STEP: Final = 1000
"""The distance between the ids of the brokers on one machine: machine 2 has 2, 1002, 2002 and so on."""
BROKERS_PER_MACHINE_MAX: Final = 32
"""Three machines with this many come close to 100 brokers, the largest cluster that is simulated."""


@dataclass(frozen=True)
class Machine:
    """One machine of a cluster. `id` is the id of its first broker.

    Other machines reach it by the first of its `names`. Its certificate has all of them.
    """

    id: int
    names: tuple[str, ...]

    @property
    def host(self) -> str:
        """The name or address by which others reach it."""
        return self.names[0]

    @property
    def folder(self) -> str:
        """The name of its folder. Colons are replaced, since scp would take one for the end of a host."""
        return self.host.replace(":", "_")

    @property
    def rack(self) -> str:
        """The rack of its brokers, if it has several. The host name is not used, since it may be too long."""
        return f"machine-{self.id}"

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
    brokers_per_machine: int = 1

    @property
    def bootstrap(self) -> str:
        """The addresses at which clients find the cluster."""
        return ",".join(machine.address(self.port) for machine in self.machines[: max(3, self.voters)])


def settings_of(layout: Layout, machine: Machine) -> dict[str, str]:
    """Return a machine's configuration files, by name. Once written, they belong to the operator, and are
    never replaced.
    """
    files = {"broker.toml": _settings(layout, machine)}
    for number in range(1, layout.brokers_per_machine):
        broker_id = machine.id + number * ID_STEP
        port = layout.port + number * PORT_STEP
        files[f"broker-{broker_id}.env"] = _further_broker(machine, broker_id, port)
    return files


def scripts_of(layout: Layout, machine: Machine) -> dict[str, str]:
    """Return a machine's install script and systemd units, by name. An upgrade replaces them."""
    gateway = f"{'[::]' if ':' in machine.host else '0.0.0.0'}:{layout.port + GATEWAY}"  # noqa: S104 - for others
    script = _INSTALL.replace("@PROGRAM@", layout.program).replace("@HOST@", machine.host)
    script = script.replace("@RACK@", machine.rack)
    files = {
        "millpond-broker.service": systemd_units.first_broker(layout.program),
        "millpond-gateway.service": systemd_units.gateway(layout.program, layout.bootstrap, gateway),
        "millpond-mirror.service": systemd_units.mirror(layout.program, layout.bootstrap),
        "install.sh": script.replace("@CHECKSUMS@", " ".join(systemd_units.CHECKSUMS)),
    }
    if layout.brokers_per_machine > 1:
        files["millpond-broker@.service"] = systemd_units.further_brokers(layout.program)
    return files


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


def voters_setting(layout: Layout, voters: Sequence[Machine]) -> str:
    """Return the line of `broker.toml` that lists these machines as the voters."""
    addresses = [f"{each.id}@{each.address(layout.port + PEERS)}" for each in voters]
    return f"voters = {json.dumps(addresses)}"


def _settings(layout: Layout, machine: Machine) -> str:
    port = layout.port
    rack = ""
    if layout.brokers_per_machine > 1:
        rack = f'rack = "{machine.rack}"  # keeps the replicas of a partition on different machines\n'
    return f"""\
# The broker on {machine.host}. After a change: systemctl restart millpond-broker

[broker]
id = {machine.id}
{rack}data_dir = "/var/lib/millpond"
listen = "0.0.0.0:{port}"
advertise = "{machine.address(port)}"
direct_port = {port + DIRECT}

[cluster]
peer_listen = "0.0.0.0:{port + PEERS}"
peer_advertise = "{machine.address(port + PEERS)}"
direct_port = {port + DIRECT_PEERS}
{voters_setting(layout, layout.machines[: layout.voters])}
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


def _further_broker(machine: Machine, broker_id: int, port: int) -> str:
    return f"""\
# In what broker {broker_id} differs from broker.toml.
# After a change: systemctl restart millpond-broker@{broker_id}
MILLPOND_BROKER__ID={broker_id}
MILLPOND_BROKER__DATA_DIR=/var/lib/millpond-{broker_id}
MILLPOND_BROKER__LISTEN=0.0.0.0:{port}
MILLPOND_BROKER__ADVERTISE={machine.address(port)}
MILLPOND_BROKER__DIRECT_PORT={port + DIRECT}
MILLPOND_CLUSTER__PEER_LISTEN=0.0.0.0:{port + PEERS}
MILLPOND_CLUSTER__PEER_ADVERTISE={machine.address(port + PEERS)}
MILLPOND_CLUSTER__DIRECT_PORT={port + DIRECT_PEERS}
MILLPOND_HTTP__LISTEN=127.0.0.1:{port + METRICS}
"""


_INSTALL: Final = r"""#!/bin/sh
# Installs and starts the brokers and the gateway of @HOST@. Run it there, as root.
# Of the files that are installed already, it replaces only the certificate, and units that nobody has edited.
# With DESTDIR set, it only copies the files to below that directory.
#
#   install.sh --restart [WHEEL]
#
# first stops the brokers, the gateway and a mirror, and installs that wheel of millpond while nothing runs.
# It leaves the certificate and its key alone, and so does
#
#   install.sh --add-brokers
#
# which starts the brokers that an installed machine lacks. First give all machines their racks by --restart.
set -eu
fail() { echo "install.sh: $*" >&2; exit 1; }

restart= wheel= add=
case "$#:${1:-}" in
    0:) ;;
    1:--add-brokers) add=yes ;;
    1:--restart) restart=yes ;;
    2:--restart)
        [ -f "$2" ] || fail "there is no file $2"
        restart=yes wheel=$(realpath "$2") ;;
    *) fail "use it without arguments, with --add-brokers, or with --restart and at most one wheel" ;;
esac
[ -z "$wheel" ] || [ -z "${DESTDIR:-}" ] || fail "a wheel does not go with DESTDIR"

cd "$(dirname "$0")"
etc="${DESTDIR:-}/etc/millpond"
data="${DESTDIR:-}/var/lib/millpond"
units="${DESTDIR:-}/etc/systemd/system"
# Of the units that any version of `millpond init` writes, without their commands.
checksums="@CHECKSUMS@"

replace() { # FILE DIRECTORY MODE OWNER
    if cmp -s "$1" "$2/$1"; then return; fi
    (umask 077; cp "$1" "$2/$1.new")
    [ -n "${DESTDIR:-}" ] || chown "$4" "$2/$1.new"
    chmod "$3" "$2/$1.new"
    sync "$2/$1.new"
    mv "$2/$1.new" "$2/$1"
    echo "installed $2/$1"
}

put() { # FILE DIRECTORY MODE OWNER
    if [ ! -e "$2/$1" ]; then
        replace "$@"
    elif ! cmp -s "$1" "$2/$1"; then
        echo "kept $2/$1, which differs from the one in this folder"
    fi
}

is_unedited() { # UNIT
    command='^(ExecStart=|    --)'
    [ "$(grep -E "$command" "$units/$1")" = "$(grep -E "$command" "$1")" ] || return 1
    checksum=$(grep -Ev "$command" "$units/$1" | sha256sum | cut -c 1-16)
    case " $checksums " in *" $checksum "*) return 0 ;; *) return 1 ;; esac
}

setting() { # KEY FILE
    sed -En "s/^[[:space:]]*$1[[:space:]]*=[[:space:]]*[\"']?([^\"'#]*[^\"'# ]).*/\1/p" "$2" | head -n 1
}

id_of() { # ENV_FILE
    basename "$1" .env | cut -d - -f 2
}

state_of() { # UNIT
    systemctl ${DESTDIR:+"--root=$DESTDIR"} is-enabled "$1" 2>/dev/null || true
}

device_of() { # PATH, which need not exist yet
    path=$1
    while [ ! -e "$path" ]; do path=$(dirname "$path"); done
    stat -L -c %d "$path"
}

has_rack() { [ -n "$(setting rack "$etc/broker.toml")" ]; }

is_this_machine() {
    if cmp -s broker.key "$etc/broker.key"; then return; fi
    # The operator may have a key of their own, which an upgrade does not need.
    [ -n "$upgrade" ] && cmp -s secret "$etc/secret" &&
        [ "$(setting id broker.toml)" = "$(setting id "$etc/broker.toml")" ]
}

installed= upgrade=
[ ! -e "$etc/broker.toml" ] || installed=yes
[ -z "$installed" ] || [ $# = 0 ] || upgrade=yes

# The ids of the further brokers that this run adds, and of those that it leaves for --add-brokers.
new= later=
for file in broker-*.env; do
    [ -e "$file" ] && [ ! -e "$etc/$file" ] || continue
    if [ -z "$installed" ] || [ -n "$add" ]; then
        new="$new $(id_of "$file")"
    else
        later="$later $(id_of "$file")"
    fi
done

if [ -z "${DESTDIR:-}" ]; then
    [ "$(id -u)" = 0 ] || fail "run this as root"
    [ -x @PROGRAM@ ] || fail "@PROGRAM@ is missing: install millpond there first"
fi
if [ -n "$installed" ] && ! is_this_machine; then
    fail "$etc belongs to another machine or cluster than this folder, which is for @HOST@"
fi
if [ -n "$installed" ] && [ -n "$new" ] && ! has_rack; then
    fail "all brokers need a rack before others join them: first run this with --restart on every machine"
fi
for id in $new; do
    first=${DESTDIR:-}$(setting data_dir "${installed:+$etc/}broker.toml")
    own=${DESTDIR:-}$(setting MILLPOND_BROKER__DATA_DIR "broker-$id.env")
    if [ ! -e "$own" ] && [ ! -L "$own" ] && [ "$(device_of "$own")" != "$(device_of "$first")" ]; then
        fail "$own would be on another disk than $first. Create it yourself (a directory, mount or link)," \
            "or change MILLPOND_BROKER__DATA_DIR in broker-$id.env to a directory that the user millpond owns"
    fi
done
if [ -z "${DESTDIR:-}" ] && ! id millpond >/dev/null 2>&1; then
    useradd --system --user-group --home-dir /var/lib/millpond --shell /usr/sbin/nologin millpond
fi

# The units of the further brokers that are to run.
further=
for file in "$etc"/broker-*.env; do
    [ -e "$file" ] || continue
    unit="millpond-broker@$(id_of "$file")"
    if [ "$(state_of "$unit")" = enabled ]; then
        further="$further $unit"
    else
        echo "$unit is not enabled, and stays so"
    fi
done

if [ -n "$restart" ] && [ -z "${DESTDIR:-}" ]; then
    pip="$(dirname "$(realpath @PROGRAM@)")/pip"
    [ -z "$wheel" ] || [ -x "$pip" ] || fail "$pip is missing: upgrade millpond yourself"
    mirror=
    ! systemctl is-active --quiet millpond-mirror || mirror=millpond-mirror
    # If a step fails, the machine serves again with what it has then.
    trap 'systemctl start --no-block millpond-broker $further millpond-gateway $mirror' EXIT
    systemctl stop $mirror millpond-gateway 'millpond-broker*'
    [ -z "$wheel" ] || (umask 022; "$pip" install --quiet "$wheel[all]")
fi

(umask 022; mkdir -p "$etc" "$units" "$(dirname "$data")")
if [ ! -e "$data" ]; then
    mkdir -m 700 "$data"
    [ -n "${DESTDIR:-}" ] || chown millpond:millpond "$data"
fi
if [ -z "$upgrade" ]; then
    put broker.key "$etc" 640 root:millpond
    replace broker.crt "$etc" 644 root:root
fi
put ca.crt "$etc" 644 root:root
put secret "$etc" 600 millpond:millpond
put first-token "$etc" 600 millpond:millpond
put broker.toml "$etc" 644 root:root

# Without a common rack, all replicas of a partition could end up on this machine.
# A broker reads its rack only when it starts.
if [ -n "$new${restart:+$later}" ] && ! has_rack; then
    ! grep -Eq '^[[:space:]]*rack[[:space:]]*=' "$etc/broker.toml" || fail "broker.rack is empty in $etc"
    grep -q '^\[broker\]' "$etc/broker.toml" || fail "set broker.rack in $etc/broker.toml"
    sed -i '/^\[broker\]/a rack = "@RACK@"' "$etc/broker.toml"
    sync "$etc/broker.toml"
    echo "set broker.rack in $etc/broker.toml"
fi
for id in $new; do
    put "broker-$id.env" "$etc" 644 root:root
    [ "$(state_of "millpond-broker@$id")" = masked ] || further="$further millpond-broker@$id"
done
[ -z "$later" ] || echo "not added yet:$later. Once all brokers have a rack, run this with --add-brokers"
for unit in *.service; do
    if [ ! -e "$units/$unit" ] || is_unedited "$unit"; then
        replace "$unit" "$units" 644 root:root
    elif ! cmp -s "$unit" "$units/$unit"; then
        echo "kept $units/$unit, which was edited. To get the new one, move your changes" \
            "to 'systemctl edit $unit', remove the file, and run this again"
    fi
done
[ -z "${DESTDIR:-}" ] || exit 0

command -v systemctl >/dev/null || fail "no systemd here: start what ExecStart says in the units yourself"
systemctl daemon-reload
systemctl enable millpond-broker $further millpond-gateway
# A broker is ready only once most voters run, so this must not wait for it.
systemctl start --no-block millpond-broker $further millpond-gateway
echo "started; the log is in: journalctl -u 'millpond-*'"
"""
