"""The systemd units that `millpond init` writes. `make systemd` runs them under a real systemd."""

from __future__ import annotations

from typing import Final

CHECKSUMS: Final = (
    "66595cfa228303a1",  # the broker, without readiness and sandbox
    "a5f6b16d643e4308",  # the gateway, likewise
    "c5b494a6bb7a092d",  # the first broker, with 60 s to stop
    "33f0e044e79a7329",  # further brokers, likewise
    "93538bb1e6fb3e2f",  # the gateway, when it would have lent a token
    "aeb60ed5580d6ff8",  # the gateway
    "ad35ad81ffa54b63",  # the first broker
    "f2b213adc732ec9d",  # further brokers
    "c358f96080b41d45",  # the mirror
)
"""The checksum of each unit that any version has written: the beginning of the SHA-256 of the unit without
the lines of its command.

`install.sh` replaces an installed unit only if its checksum is here, so that nobody's edits are undone. Add a
checksum whenever a unit changes.
"""


def first_broker(program: str) -> str:
    """Return the unit of a machine's first broker."""
    return _BROKER.format(program=program, name="", own="StateDirectory=millpond", sandbox=_SANDBOX)


def further_brokers(program: str) -> str:
    """Return the template for a machine's other brokers. An instance is named by its broker's id."""
    own = "EnvironmentFile=/etc/millpond/broker-%i.env\nStateDirectory=millpond-%i"
    return _BROKER.format(program=program, name=" %i", own=own, sandbox=_SANDBOX)


def gateway(program: str, bootstrap: str, listen: str) -> str:
    """Return the unit of the HTTP gateway."""
    return _GATEWAY.format(program=program, bootstrap=bootstrap, listen=listen, sandbox=_SANDBOX)


def mirror(program: str, bootstrap: str) -> str:
    """Return the unit of a mirror from this cluster to a standby. It runs only where someone enables it."""
    return _MIRROR.format(program=program, bootstrap=bootstrap, sandbox=_SANDBOX)


_BROKER: Final = """\
# From `millpond init`. Make changes with `systemctl edit`, so that upgrades can replace this file.
[Unit]
Description=millpond broker{name}
Wants=network-online.target
After=network-online.target time-sync.target
StartLimitIntervalSec=0

[Service]
Type=notify
User=millpond
Group=millpond
ExecStart={program} broker --config /etc/millpond/broker.toml
{own}
StateDirectoryMode=0700
# It is ready once it has joined its cluster. A restart would not bring the other voters back sooner.
TimeoutStartSec=infinity
# After any signal and any status: a port may be busy, or a volume late, for only a moment.
Restart=always
RestartSec=2
WatchdogSec=60
WatchdogSignal=SIGKILL
# The broker replaces and stops its own child processes, and may take twice limits.stop_timeout_ms to stop.
OOMPolicy=continue
KillMode=mixed
TimeoutStopSec=90
LimitNOFILE=65536
# Not `strict`, so that data_dir and its partitions can be on any volume.
ProtectSystem=full
{sandbox}
SystemCallFilter=mincore

[Install]
WantedBy=multi-user.target
"""

_GATEWAY: Final = """\
# From `millpond init`. Make changes with `systemctl edit`, so that upgrades can replace this file.
[Unit]
Description=millpond HTTP gateway and console
# Not after the broker: the console is needed most while that does not get ready.
Wants=network-online.target
After=network-online.target
StartLimitIntervalSec=0

[Service]
Type=notify
# Not the broker's user, so that it can read neither the secret nor the data. It needs no token.
DynamicUser=yes
SupplementaryGroups=millpond
ExecStart={program} gateway --http {listen} \\
    --http-certificate /etc/millpond/broker.crt --http-key /etc/millpond/broker.key \\
    --bootstrap {bootstrap} --ca /etc/millpond/ca.crt
TimeoutStartSec=infinity
Restart=always
RestartSec=2
LimitNOFILE=65536
{sandbox}

[Install]
WantedBy=multi-user.target
"""

_MIRROR: Final = """\
# From `millpond init`. Make changes with `systemctl edit`, so that upgrades can replace this file.
# Enable it on one machine only: a second mirror ends the first.
[Unit]
Description=millpond mirror from this cluster to its standby
Wants=network-online.target
After=network-online.target time-sync.target
StartLimitIntervalSec=0

[Service]
Type=exec
DynamicUser=yes
# It sets STANDBY to the standby's addresses, and perhaps OPTIONS.
EnvironmentFile=/etc/millpond/mirror/env
LoadCredential=source.token:/etc/millpond/mirror/source.token
LoadCredential=standby.token:/etc/millpond/mirror/standby.token
LoadCredential=standby.crt:/etc/millpond/mirror/standby.crt
ExecStart={program} mirror run \\
    --from {bootstrap} --from-ca /etc/millpond/ca.crt \\
    --from-token-file ${{CREDENTIALS_DIRECTORY}}/source.token \\
    --bootstrap ${{STANDBY}} --ca ${{CREDENTIALS_DIRECTORY}}/standby.crt \\
    --token-file ${{CREDENTIALS_DIRECTORY}}/standby.token $OPTIONS
Restart=always
RestartSec=5
# 2: invalid options. 4: a promotion or another mirror has taken over, or the clusters do not fit.
RestartPreventExitStatus=2 4
SuccessExitStatus=143
{sandbox}

[Install]
WantedBy=multi-user.target
"""

# No ProcSubset, since a broker reads /proc/meminfo and the id of the boot. AF_NETLINK is for getaddrinfo.
_SANDBOX: Final = """\
UMask=0077
NoNewPrivileges=yes
CapabilityBoundingSet=
PrivateTmp=yes
PrivateDevices=yes
ProtectHome=read-only
ProtectProc=invisible
ProtectClock=yes
ProtectHostname=yes
ProtectControlGroups=yes
ProtectKernelLogs=yes
ProtectKernelModules=yes
ProtectKernelTunables=yes
LockPersonality=yes
RemoveIPC=yes
RestrictNamespaces=yes
RestrictRealtime=yes
RestrictSUIDSGID=yes
RestrictAddressFamilies=AF_INET AF_INET6 AF_UNIX AF_NETLINK
SystemCallArchitectures=native
SystemCallErrorNumber=EPERM
SystemCallFilter=@system-service"""
