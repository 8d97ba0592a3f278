"""The broker's configuration: a TOML file, overridden by the environment, overridden by flags.

Each setting is a field of one of the frozen dataclasses below. Their docstrings are shown to users:
docs/reference/configuration.md is generated from them. A wrong, unknown or missing setting raises
InvalidConfig, which names the key as section.key.

Only `app` and the `*_setup` modules read the settings; each other part of the broker declares the options
that it needs.
"""

from __future__ import annotations

import dataclasses
import socket
import tomllib
from collections.abc import Mapping
from dataclasses import dataclass
from difflib import get_close_matches
from ipaddress import IPv4Network, IPv6Network, ip_network
from pathlib import Path
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from millpond.wire.credentials import is_principal_name
from millpond.wire.errors import InvalidConfig
from millpond.wire.feature_levels import FEATURE_LEVEL, PREVIOUS_LEVEL
from millpond.wire.text_files import NotText, text_of
from millpond_broker.config.address import Address, listen_required, parse_shared_name
from millpond_broker.config.paths import relocate_paths
from millpond_broker.core.metadata.commands import HOLD_VARIABLE
from millpond_broker.core.replication.throttle import CATCH_UP_BYTES_PER_SECOND

ENVIRONMENT_PREFIX: Final = "MILLPOND_"
FILE_BYTES_MAX: Final = 1 << 20
"""Larger files are refused: they are not configuration files."""
PATH_CHARACTERS_MAX: Final = 4096
RACK_CHARACTERS_MAX: Final = 255
SHOWN_CHARACTERS_MAX: Final = 100  # of a value that an error message quotes
VOTERS_MAX: Final = 7
"""More voters would slow each decision down without making the cluster safer."""
NAMES_MAX: Final = 100
"""The most entries in a setting that is a list of names."""
SECURED_LISTEN: Final = "0.0.0.0:7070"
"""The default `broker.listen` of a broker that authenticates its clients."""
DEFAULT_PREFIX: Final = "MILLPOND_DEFAULT_"
"""Begins the variables with the container image's values, which yield to a file."""


# --- fields ------------------------------------------------------------------------------------------


class Kind(NamedTuple):
    """The type of a setting. `name` is shown in the reference.

    Only whole numbers have a `maximum` other than 0. Both bounds are inclusive.
    """

    name: str
    minimum: int = 0
    maximum: int = 0


LISTEN: Final = Kind("host:port; port 0 picks a free port")
ADVERTISE: Final = Kind("host:port that other machines can reach")
FILE_PATH: Final = Kind("a path")
WORD: Final = Kind(f"up to {RACK_CHARACTERS_MAX} printable characters")
VOTERS: Final = Kind('a list of "id@host:port", or of ids')
SHARED_NAME: Final = Kind("`host:port`, or `_service._tcp.host`")
NAME_SERVER: Final = Kind("ip:port")
SWITCH: Final = Kind("true or false")
NAMES: Final = Kind("a list of names")
NETWORKS: Final = Kind('a list of networks, such as "10.0.0.0/8"')
LOG_LEVELS: Final = ("debug", "info", "warning", "error")
LOG_LEVEL: Final = Kind("debug, info, warning or error")


def _setting(kind: Kind, **default: Any) -> Any:
    """Return the dataclass field for a setting. Without `default=`, the setting is required."""
    return dataclasses.field(metadata={"kind": kind}, **default)


def _integer_setting(minimum: int, maximum: int, **default: Any) -> Any:
    return _setting(Kind("a whole number", minimum, maximum), **default)


@dataclass(frozen=True, kw_only=True)
class BrokerConfig:
    """The broker's identity, data directory, client address and log level."""

    id: int = _integer_setting(1, (1 << 31) - 1)
    """The broker ID, unique within the cluster. It cannot be changed once the data directory exists."""
    data_dir: Path = _setting(FILE_PATH)  # noqa: RUF009 - returns a field, as dataclasses.field does
    """The directory for all data, created on first startup. Each broker needs its own. Relative paths are
    resolved against the broker's working directory."""
    rack: str = _setting(WORD, default="")
    """The broker's failure domain, such as a rack or availability zone. A partition's replicas are spread
    across racks where possible."""
    listen: str = _setting(LISTEN, default="127.0.0.1:7070")
    """The address on which the broker serves clients. A secured broker (`security.required`, or
    `tls.client_ca` without `tls.optional`) defaults to `0.0.0.0:7070`. An unsecured one requires this setting
    if it has `advertise` or `cluster.secret_file`, or if its last run could serve other machines."""
    advertise: str | None = _setting(ADVERTISE, default=None)
    """The address advertised to clients if it differs from `listen`, for example behind NAT or a published
    container port. Defaults to the `listen` host (this machine's hostname for a wildcard address) and the
    bound port."""
    direct_port: int = _integer_setting(-1, 65535, default=0)
    """The port for direct connections on the `listen` host. Busy client streams switch to it to bypass gRPC,
    which speeds up small messages. 0 picks a free port; -1 disables it. Clients that cannot reach it fall
    back to `listen`."""
    log_level: str = _setting(LOG_LEVEL, default="info")
    """The lowest level that the broker logs. `millpond broker --log-level` overrides it."""

    @property
    def direct_listen(self) -> str | None:
        """The host:port for direct connections of clients, or None."""
        return (
            None if self.direct_port < 0 else str(Address.parse(self.listen)._replace(port=self.direct_port))
        )

    def client_address(self, port: int) -> str:
        """The host:port that clients are told to connect to; `port` is the one that was bound."""
        if self.advertise is not None:
            return self.advertise
        return str(_replace_wildcard_host(Address.parse(self.listen)._replace(port=port)))


@dataclass(frozen=True, kw_only=True)
class Voter:
    """A broker that holds the cluster's metadata: its id and its address for other brokers."""

    id: int
    address: str
    """Empty if the voter is found through `cluster.discovery`."""

    def __str__(self) -> str:
        return f"{self.id}@{self.address}" if self.address else str(self.id)


@dataclass(frozen=True, kw_only=True)
class ClusterConfig:
    """Inter-broker connections and metadata voters. A single broker needs none of these settings. A
    multi-broker cluster forms on first startup, once all voters are running; other brokers then join it.
    """

    peer_listen: str = _setting(LISTEN, default="0.0.0.0:7071")
    """The listen address for inter-broker traffic. It is opened only if `secret_file` is set. Clients do not
    use it. If `broker.listen` and this broker's address in `peer_advertise` or `voters` are both on loopback,
    the default host is that address's."""
    peer_advertise: str | None = _setting(ADVERTISE, default=None)
    """The address advertised to other brokers. Defaults to this broker's address in `voters`, then to
    `discovery`. Otherwise it is derived from `peer_listen`, as `broker.advertise` is from `listen`."""
    voters: tuple[Voter, ...] = _setting(VOTERS, default=())
    """The brokers that store cluster metadata. Use the same list on every broker. Three voters tolerate one
    failure; five tolerate two. The listed brokers create the cluster on first startup. Other brokers use the
    list to find the cluster and can become voters later (`millpond cluster add-voter`). If the list is empty,
    the cluster starts with only this broker. With `discovery`, only IDs are required."""
    discovery: str | None = _setting(SHARED_NAME, default=None)
    """A DNS name with address or SRV records for all brokers. It is used for any broker without an address in
    `voters` or `peer_advertise`, and is resolved again whenever one is unreachable. It never changes the set
    of voters."""
    name_server: str | None = _setting(NAME_SERVER, default=None)
    """The DNS server used for `discovery`, such as Consul. Defaults to the system's name servers."""
    secret_file: Path | None = _setting(FILE_PATH, default=None)  # noqa: RUF009 - as above
    """A file containing the shared secret that brokers use to authenticate each other: at least 16 arbitrary
    bytes, identical on every broker. Keep it private. Required in a multi-broker cluster; a single broker
    needs it only to let others join."""

    direct_port: int = _integer_setting(-1, 65535, default=0)
    """The port for direct inter-broker connections on the `peer_listen` host. These bypass gRPC to save CPU
    time. 0 picks a free port; -1 disables it. Brokers that cannot reach it fall back to `peer_listen`."""

    def is_discovered(self, broker_id: int) -> bool:
        """Whether other brokers find this one through `discovery`."""
        is_listed = any(voter.address for voter in self.voters if voter.id == broker_id)
        return self.discovery is not None and self.peer_advertise is None and not is_listed

    def peer_address(self, broker_id: int) -> str:
        """The host:port that other brokers are told to connect to; port 0 if SRV records have it."""
        if self.discovery is not None and self.is_discovered(broker_id):
            return str(parse_shared_name(self.discovery))
        if self.peer_advertise is not None:
            return self.peer_advertise
        for voter in self.voters:
            if voter.id == broker_id:
                return voter.address
        return str(_replace_wildcard_host(Address.parse(self.peer_listen)))


@dataclass(frozen=True, kw_only=True)
class TlsConfig:
    """Encryption is disabled unless `certificate` is set. The files are in PEM format and can be generated
    with `millpond cert`. Changed files are reloaded without a restart.
    """

    certificate: Path | None = _setting(FILE_PATH, default=None)  # noqa: RUF009 - as above
    """The broker's certificate and any intermediate certificates. It must include the hostnames and addresses
    that clients use to reach the broker."""
    key: Path | None = _setting(FILE_PATH, default=None)  # noqa: RUF009 - as above
    """The unencrypted private key for `certificate`. By default, it is read from the certificate file."""
    client_ca: Path | None = _setting(FILE_PATH, default=None)  # noqa: RUF009 - as above
    """A CA certificate. If set, clients must present a certificate signed by this CA."""
    peer_ca: Path | None = _setting(FILE_PATH, default=None)  # noqa: RUF009 - as above
    """The CA certificate used to verify all brokers. If set, inter-broker traffic is encrypted, and each
    broker's certificate must include the host in its peer address."""
    optional: bool = _setting(SWITCH, default=False)
    """Whether clients and brokers may also connect without encryption. This costs CPU time, so enable it only
    while migrating a running cluster to TLS."""


@dataclass(frozen=True, kw_only=True)
class HttpConfig:
    """The port for metrics and health checks. It is neither encrypted nor authenticated."""

    listen: str = _setting(LISTEN, default="127.0.0.1:7072")
    """The listen address for /metrics, /healthz and /readyz. The default allows only local connections."""


@dataclass(frozen=True, kw_only=True)
class SecurityConfig:
    """Authentication and authorization. Use the same settings on all brokers. Users, tokens and permissions
    are stored in the cluster rather than configured here.
    """

    required: bool = _setting(SWITCH, default=False)
    """Whether clients must authenticate with a token, password or certificate. If false, anyone who can reach
    the client port can read, modify and delete everything."""
    administrators: tuple[str, ...] = _setting(NAMES, default=("admin",))
    """The principals that always have all permissions: token names, usernames or certificate common names. If
    `required` is set, the broker writes a token for the first principal to `admin-token` in its data
    directory."""
    first_token_file: Path | None = _setting(FILE_PATH, default=None)  # noqa: RUF009 - as above
    """A file containing a pre-generated token: `mpt_first_` followed by 48 random hexadecimal digits. A new
    cluster accepts it for the first administrator, so you do not have to fetch a token from a broker. It is
    not added if any token, user, rule or member has ever been removed from the cluster."""


@dataclass(frozen=True, kw_only=True)
class QueuesConfig:
    """Restrictions on work queue webhooks."""

    webhook_networks: tuple[IPv4Network | IPv6Network, ...] = _setting(NETWORKS, default=())
    """Networks that queue webhooks may target in addition to public addresses. If empty, users who can modify
    a queue cannot make a broker send requests to private addresses or its own host."""


@dataclass(frozen=True, kw_only=True)
class LimitsConfig:
    """Memory limits and timeouts. Sizes are in bytes, times in ms."""

    batch_bytes_max: int = _integer_setting(1 << 10, 16 << 20, default=4 << 20)
    """The largest record batch that a producer may send. Clients fetch this limit from the broker and size
    their batches accordingly."""
    produce_stream_bytes_max: int = _integer_setting(1 << 10, 1 << 30, default=16 << 20)
    """The number of unacknowledged bytes at which the broker stops reading from a produce stream. This
    throttles producers to disk speed and prevents a single producer from exhausting `produce_bytes_max`."""
    produce_bytes_max: int = _integer_setting(1 << 10, 1 << 36, default=64 << 20)
    """The maximum number of unacknowledged bytes across all produce streams. This limits memory usage when a
    disk stalls. Large requests that are not appended yet take up to half as much again."""
    fetch_stream_bytes_max: int = _integer_setting(1 << 10, 1 << 30, default=16 << 20)
    """The maximum number of in-flight bytes per fetch stream, even if the client allows more."""
    fetch_bytes_max: int = _integer_setting(1 << 10, 1 << 36, default=256 << 20)
    """The maximum number of bytes read but not yet sent across all fetch streams. At the limit, streams take
    turns and stalled consumers are disconnected. They reconnect without losing records."""
    fetch_chunk_bytes: int = _integer_setting(1 << 10, 16 << 20, default=1 << 20)
    """The number of bytes to read and send from one partition before moving to the next; always at least one
    batch. Smaller chunks improve fairness within a stream, while larger ones reduce overhead."""
    streams_max: int = _integer_setting(1, 1_000_000, default=10_000)
    """The maximum number of open streams. A client opens several, and each consumes memory and tasks.
    Operators have a reserve on top of it."""
    partitions_max: int = _integer_setting(1, 100_000, default=4096)
    """The maximum number of partitions across all topics. Each requires memory, a few milliseconds at
    startup, and an open file while being written. Values are capped at 50,000."""
    idempotency_bytes_max: int = _integer_setting(1 << 20, 1 << 40, default=256 << 20)
    """The memory limit for idempotency keys across all replicas on this broker; the default holds seven
    million keys. When it is exceeded, the partitions with the most keys evict their oldest early and the
    broker logs a warning."""
    timestamp_ahead_ms_max: int = _integer_setting(0, 2**62, default=3_600_000)
    """How far a record's timestamp may be ahead of the broker's clock. A future timestamp delays deletion of
    its segment by the same amount."""
    reserve_bytes: int = _integer_setting(0, 2**50, default=0)
    """Disk space withheld from new work so that accepted work can finish. 0 reserves 10% of the disk, between
    32 MiB and 1 GiB."""
    upkeep_ms: int = _integer_setting(100, 3_600_000, default=10_000)
    """How often the broker applies retention and retries failed partitions. Each round covers all partitions
    that have changed, and 256 idle ones."""
    catch_up_bytes_per_second: int = _integer_setting(64 << 10, 1 << 40, default=CATCH_UP_BYTES_PER_SECOND)
    """The rate at which this broker sends the backlog of all new and returning replicas. New writes
    are replicated on top of it. Raise it to shorten restarts and moves, or lower it to protect clients."""
    scrub_bytes_per_second: int = _integer_setting(0, 1 << 30, default=4 << 20)
    """The rate at which the broker scans its logs in the background to detect corruption while other replicas
    are intact. The default covers a terabyte in three days. 0 disables scrubbing."""
    scrub_pause_ms: int = _integer_setting(100, 2**40, default=3_600_000)
    """How long the broker waits before each background scan of its logs, including the first."""
    group_retention_ms: int = _integer_setting(1000, 2**62, default=90 * 24 * 3_600_000)
    """How long an empty consumer group and its offsets are retained; 90 days by default. The group
    coordinator's setting applies, so use the same value on all brokers."""
    stop_timeout_ms: int = _integer_setting(0, 3_600_000, default=30_000)
    """How long the broker waits for in-flight requests during shutdown before aborting them."""


@dataclass(frozen=True, kw_only=True)
class Config:
    """All settings of a broker, by section."""

    broker: BrokerConfig
    cluster: ClusterConfig
    tls: TlsConfig
    http: HttpConfig
    security: SecurityConfig
    queues: QueuesConfig
    limits: LimitsConfig
    feature_level_hold: int | None = None
    is_local_by_default: bool = False
    """Whether the broker listens on loopback only because it is unsecured and `broker.listen` is not set."""

    @property
    def requires_certificate(self) -> bool:
        """Whether only clients with a certificate can connect."""
        return self.tls.client_ca is not None and not self.tls.optional


SECTIONS: Final[Mapping[str, type]] = MappingProxyType(
    {
        "broker": BrokerConfig,
        "cluster": ClusterConfig,
        "tls": TlsConfig,
        "http": HttpConfig,
        "security": SecurityConfig,
        "queues": QueuesConfig,
        "limits": LimitsConfig,
    }
)
_FIELDS: Final = MappingProxyType(
    {
        f"{section}.{field.name}": field
        for section, cls in SECTIONS.items()
        for field in dataclasses.fields(cls)
    }
)
"""The field of each setting, by section.key."""


# --- loading -----------------------------------------------------------------------------------------


def load(path: Path | None, environ: Mapping[str, str], overrides: Mapping[str, str]) -> Config:
    """Load the configuration from the image's defaults, the file, `environ` and `overrides`. The last wins.

    Environment variables are called MILLPOND_SECTION__KEY, the keys of `overrides` are section.key. Both have
    text values, in which several voters are separated by commas. Raises InvalidConfig.
    """
    for name in sorted(environ):
        if name.startswith(ENVIRONMENT_PREFIX) and "FEATURE_LEVEL" in name and name != HOLD_VARIABLE:
            # Ignoring a misspelled hold would make an upgrade final.
            raise InvalidConfig(key=_printable_key(name), reason=f"unknown variable{_did_you_mean(name, {})}")
    defaults = _values_in(environ, DEFAULT_PREFIX)
    values: dict[str, Any] = defaults | {
        key: _parse(key, value) for key, value in _read_file_values(path).items()
    }
    own = {name: text for name, text in environ.items() if not name.startswith(DEFAULT_PREFIX)}
    values |= _values_in(own, ENVIRONMENT_PREFIX)
    for key, text in overrides.items():
        values[key] = _parse_text(key, text, "")
    _check_data_is_not_left(defaults.get("broker.data_dir"), values.get("broker.data_dir"))
    hold = _parse_hold(environ.get(HOLD_VARIABLE, "").strip())
    return dataclasses.replace(_build_config(values), feature_level_hold=hold)


def _values_in(environ: Mapping[str, str], prefix: str) -> dict[str, Any]:
    """Names without a double underscore, such as MILLPOND_BOOTSTRAP, belong to the client."""
    values = {}
    for name, text in sorted(environ.items()):
        if name.startswith(prefix) and "__" in (rest := name.removeprefix(prefix)):
            key = rest.lower().replace("__", ".", 1)
            values[key] = _parse_text(key, text, f" (in {_printable_key(name)})")
    return values


def _check_data_is_not_left(default: Path | None, chosen: Path | None) -> None:
    """Raise InvalidConfig if a broker would start empty, although the image's directory has its data."""
    if default and chosen and (default / "identity").exists() and not (chosen / "identity").exists():
        reason = f"is {chosen}, but the broker's data are in {default}; move them, or remove the setting"
        raise InvalidConfig(key="broker.data_dir", reason=reason)


def _parse_hold(text: str) -> int | None:
    if not text:
        return None
    if text not in map(str, range(PREVIOUS_LEVEL, FEATURE_LEVEL + 1)):
        reason = f"must be the current level, {PREVIOUS_LEVEL} or {FEATURE_LEVEL}, not {_quote_value(text)}"
        raise InvalidConfig(key=HOLD_VARIABLE, reason=reason)
    return int(text)


def _build_config(values: Mapping[str, Any]) -> Config:
    """Build the configuration from parsed values, by section.key, and check the constraints between them."""
    sections: dict[str, Any] = {}
    for section, cls in SECTIONS.items():
        given: dict[str, Any] = {}
        for field in dataclasses.fields(cls):
            key = f"{section}.{field.name}"
            if key in values:
                given[field.name] = values[key]
            elif field.default is dataclasses.MISSING:
                raise InvalidConfig(key=key, reason="is required")
        sections[section] = cls(**given)
    config = Config(**sections)
    if "broker.listen" not in values:
        config = _with_default_listen(config)
    if "cluster.peer_listen" not in values:
        config = _with_default_peer_listen(config)
    _check_discovery(config.cluster)
    _check_voters(config)
    _check_tls(config.tls)
    _check_security(config.security)
    _check_limits(config.limits)
    _check_ports(config)
    _check_listen(config)
    return config


def _with_default_listen(config: Config) -> Config:
    """Let a broker without `broker.listen` serve other machines only if it authenticates its clients."""
    if config.security.required or config.requires_certificate:
        return dataclasses.replace(config, broker=dataclasses.replace(config.broker, listen=SECURED_LISTEN))
    return dataclasses.replace(config, is_local_by_default=True)


def _with_default_peer_listen(config: Config) -> Config:
    """Keep the ports for other brokers on loopback if both clients and brokers are told to connect there."""
    cluster = config.cluster
    listed = {voter.id: voter.address for voter in cluster.voters}
    advertised = cluster.peer_advertise or listed.get(config.broker.id)
    if not advertised or not all(Address.parse(each).is_local for each in (advertised, config.broker.listen)):
        return config
    listen = Address.parse(cluster.peer_listen)._replace(host=Address.parse(advertised).host)
    return dataclasses.replace(config, cluster=dataclasses.replace(cluster, peer_listen=str(listen)))


def _read_file_values(path: Path | None) -> dict[str, object]:
    """Return the unparsed values of the file, by section.key. Raises InvalidConfig."""
    if path is None:
        return {}
    try:
        with path.open("rb") as file:
            data = file.read(FILE_BYTES_MAX + 1)
    except (OSError, ValueError) as error:  # ValueError: a NUL in the path
        reason = error.strerror if isinstance(error, OSError) else error
        raise InvalidConfig(key=str(path), reason=f"cannot be read: {reason}") from None
    if len(data) > FILE_BYTES_MAX:
        raise InvalidConfig(key=str(path), reason=f"has more than {FILE_BYTES_MAX} bytes")
    try:
        document = tomllib.loads(text_of(data))
    except NotText as error:
        raise InvalidConfig(key=str(path), reason=str(error)) from None
    except (ValueError, RecursionError) as error:  # RecursionError: arrays nested a thousand deep
        reason = "is nested too deeply" if isinstance(error, RecursionError) else f"is not TOML: {error}"
        raise InvalidConfig(key=str(path), reason=reason) from None
    values: dict[str, object] = {}
    for section, table in document.items():
        _check_section(section, section, "")
        if not isinstance(table, dict):
            raise InvalidConfig(key=section, reason=f"is a section: write [{section}], and its keys below it")
        for key, value in table.items():
            values[f"{section}.{key}"] = value
    return relocate_paths(path, values)


def _check_section(section: str, key: str, where: str) -> None:
    if section not in SECTIONS:
        reason = f"unknown section{_did_you_mean(section, SECTIONS)}{where}"
        raise InvalidConfig(key=_printable_key(key), reason=reason)


def _did_you_mean(word: str, known: Mapping[str, Any]) -> str:
    if "feature_level" in word.lower():
        return f"; did you mean the environment variable {HOLD_VARIABLE}?"
    close = get_close_matches(word, known, n=1)
    return f"; did you mean {close[0]}?" if close else ""


def _kind_of_setting(key: str, where: str) -> Kind:
    """Return the type of the setting. Raises InvalidConfig if there is no such setting."""
    section, _, _ = key.partition(".")
    _check_section(section, key, where)
    if key not in _FIELDS:
        reason = f"unknown setting{_did_you_mean(key, _FIELDS)}{where}"
        raise InvalidConfig(key=_printable_key(key), reason=reason)
    kind: Kind = _FIELDS[key].metadata["kind"]
    return kind


def _parse_text(key: str, text: str, where: str) -> object:
    """Parse a value that was given as text, in the environment or a flag.

    `where` is appended to an error's reason, and says where the value came from.
    """
    kind = _kind_of_setting(key, where)
    value: object = text
    if kind in (VOTERS, NAMES, NETWORKS):
        value = [part.strip() for part in text.split(",")] if text.strip() else []
    elif kind is SWITCH:
        value = {"true": True, "false": False}.get(text.strip().lower(), text)
    elif kind.maximum:
        number = text.strip()  # int() would strip fewer kinds of whitespace
        digits = number.removeprefix("-")
        if not (digits.isascii() and digits.isdecimal() and len(digits) <= 20):
            raise InvalidConfig(key=key, reason=f"{_quote_value(text)} is not a whole number{where}")
        value = int(number)
    return _parse(key, value, where)


def _parse(key: str, value: object, where: str = "") -> object:
    """Check the value against the type and the bounds of the setting."""
    kind = _kind_of_setting(key, where)
    try:
        if kind.maximum:
            return _parse_integer(kind, value)
        if kind is VOTERS:
            return _parse_voters(value)
        if kind is NAMES:
            return _parse_names(value)
        if kind is SWITCH:
            return _parse_switch(value)
        if kind is NETWORKS:
            return _parse_networks(value)
        return _parse_log_level(value) if kind is LOG_LEVEL else _parse_string(kind, value)
    except ValueError as error:
        raise InvalidConfig(key=key, reason=f"{error}{where}") from None


def _parse_integer(kind: Kind, value: object) -> int:
    if type(value) is not int:  # a float would be truncated, and a bool is an int
        raise ValueError(f"{_quote_value(value)} is not a whole number")
    if not kind.minimum <= value <= kind.maximum:
        raise ValueError(f"{_quote_value(value)} is not in the range {kind.minimum} to {kind.maximum}")
    return value


def _parse_string(kind: Kind, value: object) -> str | Path:
    if not isinstance(value, str):
        raise ValueError(f"{_quote_value(value)} is not text")  # noqa: TRY004 - _parse adds the key
    if kind is WORD:
        if len(value) > RACK_CHARACTERS_MAX or not value.isprintable():
            raise ValueError(f"{_quote_value(value)} is not {kind.name}")
        return value
    if kind is FILE_PATH:
        if not value or len(value) > PATH_CHARACTERS_MAX or "\0" in value:
            raise ValueError(f"{_quote_value(value)} is not a path")
        return Path(value)
    try:
        if kind is SHARED_NAME:
            parse_shared_name(value)
            return value
        address = Address.parse(value)
    except ValueError as error:
        raise ValueError(f"{_quote_value(value)} {error}") from None
    if kind is NAME_SERVER and not address.is_numeric:
        raise ValueError(f"{_quote_value(value)} has a name instead of an IP address")
    if kind in (ADVERTISE, NAME_SERVER):
        _check_reachable(address)
    return str(address)


def _check_reachable(address: Address) -> None:
    if address.is_wildcard or not address.port:
        raise ValueError(f"'{address}' cannot be reached from other machines; give a host and a port")


def _parse_voters(value: object) -> tuple[Voter, ...]:
    if not isinstance(value, list) or len(value) > VOTERS_MAX:
        raise ValueError(
            f'{_quote_value(value)} is not a list of up to {VOTERS_MAX} voters, each "id@host:port"'
        )
    voters = tuple(map(_parse_voter, value))
    for what, seen in (("id", [v.id for v in voters]), ("address", [v.address for v in voters if v.address])):
        if len(set(seen)) < len(seen):
            raise ValueError(f"two voters have the same {what}")
    return voters


def _parse_names(value: object) -> tuple[str, ...]:
    if isinstance(value, list) and len(value) <= NAMES_MAX:
        names = [name for name in value if isinstance(name, str) and name and name.isprintable()]
        if len(names) == len(value) and all(len(name) <= RACK_CHARACTERS_MAX for name in names):
            return tuple(names)
    raise ValueError(f"{_quote_value(value)} is not a list of up to {NAMES_MAX} names")


def _parse_switch(value: object) -> bool:
    if not isinstance(value, bool):
        raise ValueError(f"{_quote_value(value)} is not true or false")  # noqa: TRY004 - _parse adds the key
    return value


def _parse_log_level(value: object) -> str:
    if not isinstance(value, str) or value.lower() not in LOG_LEVELS:
        raise ValueError(f"{_quote_value(value)} is not {LOG_LEVEL.name}")
    return value.lower()


def _parse_networks(value: object) -> tuple[IPv4Network | IPv6Network, ...]:
    if not isinstance(value, list) or not all(isinstance(each, str) for each in value):
        raise ValueError(f"{_quote_value(value)} is not {NETWORKS.name}")
    try:
        return tuple(map(ip_network, value))
    except ValueError as error:
        raise ValueError(f"{_quote_value(value)} is not {NETWORKS.name}: {error}") from None


def _parse_voter(value: object) -> Voter:
    # A voter that is only an id may be a number in TOML.
    text = _quote_value(value) if type(value) is int else value
    number, at, address = text.partition("@") if isinstance(text, str) else ("", "", "")
    if not (number.isascii() and number.isdecimal() and 0 < len(number) <= 10):
        raise ValueError(f"{_quote_value(value)} is not a voter; write it as id@host:port")
    bounds: Kind = _FIELDS["broker.id"].metadata["kind"]
    if not bounds.minimum <= int(number) <= bounds.maximum:
        raise ValueError(
            f"{_quote_value(value)} has an id outside the range {bounds.minimum} to {bounds.maximum}"
        )
    if not at:
        return Voter(id=int(number), address="")
    try:
        parsed = Address.parse(address)
    except ValueError as error:
        raise ValueError(f"{_quote_value(value)} {error}") from None
    _check_reachable(parsed)
    return Voter(id=int(number), address=str(parsed))


def _printable_key(key: str) -> str:
    """Return the key unchanged if it fits on one line of a message, else quoted and shortened."""
    return key if key.isprintable() and len(key) <= SHOWN_CHARACTERS_MAX else _quote_value(key)


def _quote_value(value: object) -> str:
    """Quote a value for a message, shortened to one line."""
    try:
        text = repr(value)
    except (ValueError, RecursionError):  # an integer of thousands of digits, or very deep nesting
        return "this value"
    return text if len(text) <= SHOWN_CHARACTERS_MAX else f"{text[:SHOWN_CHARACTERS_MAX]}…"


# --- constraints between settings --------------------------------------------------------------------


def _check_discovery(cluster: ClusterConfig) -> None:
    if cluster.discovery is not None:
        for name in ("voters", "secret_file"):  # without voters, each broker would create its own cluster
            if not getattr(cluster, name):
                raise InvalidConfig(
                    key=f"cluster.{name}", reason="is required, because cluster.discovery is set"
                )
        return
    for voter in cluster.voters:
        if not voter.address:
            reason = f"voter {voter} has no address; write it as id@host:port, or set cluster.discovery"
            raise InvalidConfig(key="cluster.voters", reason=reason)
    if cluster.name_server is not None:
        raise InvalidConfig(key="cluster.discovery", reason="is required, because cluster.name_server is set")


def _check_voters(config: Config) -> None:
    voters = config.cluster.voters
    if not voters:
        return
    own = next((voter for voter in voters if voter.id == config.broker.id), None)
    if own is None:
        if config.cluster.secret_file is None:
            reason = f"is required: broker {config.broker.id} is not a voter and has to connect to the voters"
            raise InvalidConfig(key="cluster.secret_file", reason=reason)
        return
    if config.cluster.peer_advertise not in (None, own.address):
        advertised = config.cluster.peer_advertise
        reason = f"{own} is this broker, but cluster.peer_advertise is {advertised}"
        raise InvalidConfig(key="cluster.voters", reason=reason)
    if len(voters) > 1 and config.cluster.secret_file is None:
        reason = f"is required with {len(voters)} voters, which authenticate each other by it"
        raise InvalidConfig(key="cluster.secret_file", reason=reason)


def _check_tls(tls: TlsConfig) -> None:
    for name in ("key", "client_ca", "peer_ca", "optional"):
        if getattr(tls, name) and tls.certificate is None:
            raise InvalidConfig(key="tls.certificate", reason=f"is required, because tls.{name} is set")


def _check_security(security: SecurityConfig) -> None:
    has_administrator = security.required and any(map(is_principal_name, security.administrators))
    if security.first_token_file is not None and not has_administrator:
        reason = "needs security.required, and an administrator whose name a token can have"
        raise InvalidConfig(key="security.first_token_file", reason=reason)


_AT_LEAST: Final = (
    # (larger setting, smaller setting, what would happen otherwise)
    ("produce_stream_bytes_max", "batch_bytes_max", "the largest batch would never be accepted"),
    ("produce_bytes_max", "produce_stream_bytes_max", "a single stream could never reach its limit"),
    ("fetch_stream_bytes_max", "batch_bytes_max", "the largest batch could never be sent"),
    ("fetch_stream_bytes_max", "fetch_chunk_bytes", "no chunk could ever be full"),
)


def _check_limits(limits: LimitsConfig) -> None:
    for larger, smaller, otherwise in _AT_LEAST:
        least = getattr(limits, smaller)
        value = getattr(limits, larger)
        if value < least:
            reason = f"{value} is less than limits.{smaller}, {least}: {otherwise}"
            raise InvalidConfig(key=f"limits.{larger}", reason=reason)


def _check_listen(config: Config) -> None:
    """Reject the loopback default if other settings expect connections from elsewhere. The ports for other
    brokers open only with a secret, so they stay closed too.
    """
    if not config.is_local_by_default:
        return
    if config.cluster.secret_file is not None:
        raise listen_required("it is configured for a cluster of several brokers")
    if config.broker.advertise is not None:
        raise listen_required(f"it advertises {config.broker.advertise}")


def _check_ports(config: Config) -> None:
    """Refuse two listeners on one address: the second could not start, or would take over connections."""
    taken: dict[str, Address] = {}
    clients = Address.parse(config.broker.listen)
    peers = Address.parse(config.cluster.peer_listen)
    for key, address in (
        ("broker.listen", clients),
        ("cluster.peer_listen", peers),
        ("http.listen", Address.parse(config.http.listen)),
        ("broker.direct_port", clients._replace(port=max(0, config.broker.direct_port))),
        ("cluster.direct_port", peers._replace(port=max(0, config.cluster.direct_port))),
    ):
        for other, theirs in taken.items():
            same_host = address.host == theirs.host or address.is_wildcard or theirs.is_wildcard
            if address.port and address.port == theirs.port and same_host:
                raise InvalidConfig(key=key, reason=f"{address} is already used by {other}")
        taken[key] = address


def _replace_wildcard_host(address: Address) -> Address:
    """Replace a wildcard host by this machine's host name, so that other machines can connect."""
    return address._replace(host=socket.gethostname() or "localhost") if address.is_wildcard else address
