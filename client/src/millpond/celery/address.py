"""Parses a `millpond://` URL, and derives the names of topics from it."""

from __future__ import annotations

import hashlib
import re
from dataclasses import dataclass, field
from typing import Any, Final
from urllib.parse import parse_qsl, quote, unquote

from millpond.errors import InvalidConfig
from millpond.wire.amounts import seconds_in

SCHEME: Final = "millpond"
FORM: Final = "millpond://[user:password@ or :token@]host:port[,host:port][/namespace][?option=value]"
TIMEOUT_SECONDS: Final = 4.0
"""The default timeout, as in `millpond.tasks`. A web request that sends a task then fails well before its web
server kills it.
"""

_URL: Final = re.compile(rf"(?:{SCHEME}://)?(?:([^:/?]*):([^/?]*)@)?([^@/?]*)(?:/([^@?]*))?(?:\?(.*))?")
_NAMESPACE: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,49}")
_PLAIN: Final = re.compile(r"[A-Za-z0-9._-]{0,150}")
_COMPANIONS: Final = (".critical", ".high", ".low", ".background", ".dlq")
"""The suffixes of priority and dead-letter topics. Such a topic belongs to the topic without the suffix."""


def _seconds(text: str) -> float:
    if not (seconds := seconds_in(text)):
        raise ValueError(text)
    return seconds


def _header_name(text: str) -> str:
    if not re.fullmatch(r"[\w.-]+", text):
        raise ValueError(text)
    return text


_OPTIONS: Final[dict[str, tuple[Any, str]]] = {
    "tls": ({"1": True, "true": True, "0": False, "false": False}.__getitem__, "1 or 0"),
    "ca": (str, "a file"),
    "certificate": (str, "a file"),
    "key": (str, "a file"),
    "token_file": (str, "a file"),
    "timeout": (_seconds, "a number of seconds above 0"),
    "most_urgent": ({"0": 0, "9": 9}.__getitem__, "0 or 9"),
    "fair": (_header_name, "the name of a header, such as tenant"),
}
"""For each option, the function that reads it and what it has to be."""


@dataclass(frozen=True, kw_only=True)
class Address:
    """A cluster, and a namespace in it. What is empty or None has the default of `millpond.connect`."""

    bootstrap: str = ""
    namespace: str = "celery"
    """The first part of every topic's name, and the group of all workers."""
    prefix: str = ""
    """The `global_keyprefix`. As on Redis, it goes before the name of each queue and exchange."""
    user: str = ""
    secret: str = field(default="", repr=False)
    """The password of `user`, or a token if there is no user."""
    query: str = ""
    """The options below, as they were written."""
    tls: bool | None = None
    ca: str | None = None
    certificate: str | None = None
    key: str | None = None
    token_file: str | None = None
    timeout: float = TIMEOUT_SECONDS
    most_urgent: int = 9
    """Which end of the priorities goes first: 9 as on RabbitMQ, or 0 as on Redis."""
    fair: str | None = None
    """The name of a header. Tasks take turns by its values."""

    @classmethod
    def parse(cls, url: str, connect_timeout: float | None = None) -> Address:
        """Read a URL. Raises InvalidConfig, which never repeats the credentials.

        `connect_timeout` is the project's timeout for connections. If it is longer than the default timeout
        of calls, it applies to calls too, unless the URL has a `timeout`.
        """
        if (found := _URL.fullmatch(url)) is None:
            raise InvalidConfig(key="url", reason=f"must have the form {FORM}")
        user, secret, bootstrap, namespace, query = found.groups("")
        if not _NAMESPACE.fullmatch(namespace := namespace.strip("/") or cls.namespace):
            reason = f"{namespace!r} is not a letter or digit, followed by up to 49 of a-z A-Z 0-9 _ -"
            raise InvalidConfig(key="namespace", reason=reason)
        options = {name: _option(name, text) for name, text in parse_qsl(query, keep_blank_values=True)}
        options.setdefault("timeout", max(TIMEOUT_SECONDS, float(connect_timeout or 0)))
        return cls(
            bootstrap=bootstrap,
            namespace=namespace,
            user=unquote(user),
            secret=unquote(secret),
            query=query,
            **options,
        )

    def url(self, mask: str | None = None) -> str:
        """Return the URL, with `mask` in place of the password or token if one is given."""
        secret = quote(self.secret, safe="") if mask is None else mask
        credentials = f"{quote(self.user, safe='')}:{secret}@" if self.secret else ""
        return f"{SCHEME}://{credentials}{self.bootstrap}/{self.namespace}{self.query and '?'}{self.query}"

    def queue_topic(self, queue: str) -> str:
        """Return the topic that holds the messages of a queue."""
        return f"{self.namespace}.queue-{_escaped(self.prefix + queue)}"

    def exchange_topic(self, exchange: str) -> str:
        """Return the topic that holds what an exchange has for temporary queues."""
        return f"{self.namespace}.exchange-{_escaped(self.prefix + exchange)}"


def _option(name: str, text: str) -> Any:
    if name not in _OPTIONS:
        raise InvalidConfig(key=name, reason=f"is not one of the options {', '.join(_OPTIONS)}")
    read, expected = _OPTIONS[name]
    try:
        return read(text)
    except (KeyError, ValueError):
        raise InvalidConfig(key=name, reason=f"must be {expected}, not {text!r}") from None


def _escaped(name: str) -> str:
    """Return `name` if it can be the end of a topic's name, and otherwise a cleaned form with a digest."""
    if _PLAIN.fullmatch(name) and not name.endswith(_COMPANIONS):
        return name
    digest = hashlib.blake2b(name.encode(errors="surrogatepass"), digest_size=8).hexdigest()
    return f"{re.sub(r'[^A-Za-z0-9-]', '_', name)[:150]}-{digest}"
