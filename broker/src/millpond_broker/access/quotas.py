"""Tracks what principals and tenants use of this broker, and enforces their quotas.

A client that exceeds a rate is throttled: answers are delayed, and nothing more is read. A request that would
exceed a limit on a total is refused with QuotaExceeded. Each broker counts rates, connections and groups
separately. Topics, partitions and stored bytes are counted for the whole cluster: a broker that does not have
all of a tenant's partitions assumes that the others are as large as its own.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Final, NamedTuple

from millpond.wire.errors import QuotaExceeded
from millpond_broker.core.access.limits import WARNING
from millpond_broker.core.access.pace import Pace
from millpond_broker.core.access.rules import TENANT, Rights, prefix_of
from millpond_broker.core.metadata.image import MetadataImage
from millpond_broker.observe.logs import event
from millpond_broker.observe.metrics import Gauge
from millpond_broker.replication.partition import Partition
from millpond_broker.system import Clock

_log: Final = logging.getLogger(__name__)

STORED_SECONDS: Final = 2.0
"""How old the size of what a tenant has stored may be: it takes a look at every partition."""
WARNING_SECONDS: Final = 3600.0
"""Between two warnings about the same limit."""


class Hold:
    """Makes a stream wait before it sends more, and wakes it when that is over."""

    def __init__(self, wake: asyncio.Event) -> None:
        self.wait_seconds: Callable[[], float] | None = None
        """How long to wait now, because the caller has read too fast. None: it reads as fast as it likes."""
        self._wake = wake
        self._timer: asyncio.TimerHandle | None = None

    def is_on(self) -> bool:
        """Whether the stream has to wait."""
        if self.wait_seconds is None or not (seconds := self.wait_seconds()):
            return False
        if self._timer is None:  # one is enough, however often a stream asks
            self._timer = asyncio.get_running_loop().call_later(seconds, self._over)
        return True

    def _over(self) -> None:
        self._timer = None
        self._wake.set()


class Held(NamedTuple):
    """What this broker has of everybody."""

    partitions: Callable[[], Iterable[Partition]]
    groups: Callable[[], Iterable[str]]
    """The names of the consumer groups that it coordinates."""


class Used(NamedTuple):
    """How much of a limit is used."""

    subject: str
    limit: str
    used: int
    maximum: int
    throttled_ms: int = 0
    """For how long answers were held back."""


class Account:
    """The use of one principal or tenant, whose quota this is."""

    def __init__(self, subject: str, clock: Clock) -> None:
        self.subject: Final = subject
        self.limits: Mapping[str, int] = {}
        self.connections = 0
        self.paces: dict[str, Pace] = {}
        """By the name of the limit."""
        self.stored_bytes = 0
        self.stored_at = -STORED_SECONDS
        self.warned_at: dict[str, float] = {}
        """By limit, and whether it was reached."""
        self._clock = clock

    @property
    def prefix(self) -> str:
        """Of the names of a tenant."""
        return prefix_of(self.subject.removeprefix(TENANT))

    def disconnected(self) -> None:
        """One of its clients has gone."""
        self.connections -= 1

    def set(self, limits: Mapping[str, int]) -> None:
        """Follow a quota."""
        self.limits, now = limits, self._clock.monotonic()
        for limit in ("write_rate", "read_rate"):
            if limit not in limits:
                self.paces.pop(limit, None)
            elif limit in self.paces:
                self.paces[limit].rate = limits[limit]
            else:
                self.paces[limit] = Pace(limits[limit], now)

    def check(self, limit: str, used: int, added: int = 1) -> None:
        """Raise QuotaExceeded if there is no room for `added` more."""
        maximum = self.limits.get(limit)
        if maximum is not None and used + added > maximum:
            raise QuotaExceeded(subject=self.subject, limit=limit, maximum=maximum)


class Meter:
    """The accounts that one caller uses: its own, and that of its tenant."""

    def __init__(self, accounts: tuple[Account, ...], quotas: Quotas) -> None:
        self._accounts = accounts
        self._quotas = quotas

    def take(self, rate: str, size_bytes: int) -> None:
        """So much was written or read."""
        now = self._quotas.clock.monotonic()
        for account in self._accounts:
            if (pace := account.paces.get(rate)) is not None:
                pace.take(size_bytes, now)

    def wait_seconds(self, rate: str) -> float:
        """How long to wait before more is written or read; mostly 0."""
        now = self._quotas.clock.monotonic()
        waits = [account.paces[rate].wait_seconds(now) for account in self._accounts if rate in account.paces]
        return max(waits, default=0.0)

    def why_held_back(self, rate: str) -> str:
        """For errors of those who have to wait."""
        subjects = [account.subject for account in self._accounts if rate in account.paces]
        return f"held back by the quota {rate} of {' and '.join(map(repr, subjects))}"

    @contextmanager
    def connected(self) -> Iterator[None]:
        """Count a client until the block ends. Raises QuotaExceeded."""
        with ExitStack() as cleanup:
            for account in self._accounts:
                account.check("connections", account.connections)
                account.connections += 1
                cleanup.callback(account.disconnected)
            yield

    def check_topics(self, image: MetadataImage, topics: int, partitions: int) -> None:
        """Raise QuotaExceeded if there is no room for this many more."""
        for account in self._accounts:
            if account.subject.startswith(TENANT):
                its = self._quotas.topics(account, image)
                account.check("topics", its[0], topics)
                account.check("partitions", its[1], partitions)

    def check_group(self, group: str) -> None:
        """Raise QuotaExceeded if there is no room for a group that is not there yet."""
        for account in self._accounts:
            if "groups" in account.limits:
                names = self._quotas.groups(account)
                if group not in names:
                    account.check("groups", len(names))

    def check_stored(self, image: MetadataImage, others: Callable[[str], int] = lambda _prefix: 0) -> None:
        """Raise QuotaExceeded if nothing more may be stored. `others`: the bytes of what is stored beside
        records, under names with this prefix.
        """
        for account in self._accounts:
            if "stored_bytes" in account.limits:
                stored_bytes = self._quotas.stored(account, image) + others(account.prefix)
                account.check("stored_bytes", stored_bytes)


class Quotas:
    """See the module. Used only on the event loop's thread."""

    def __init__(self, clock: Clock, held: Held) -> None:
        self.clock: Final = clock
        self._held = held
        self._accounts: dict[str, Account] = {}
        """Those with a quota."""
        self._quotas: Mapping[str, Mapping[str, int]] = {}

    def meter(self, rights: Rights, name: str, tenant: str) -> Meter | None:
        """The accounts of a principal; None if it has no quota."""
        self.follow(rights)
        subjects = (name, TENANT + tenant)
        accounts = tuple(self._accounts[subject] for subject in subjects if subject in self._accounts)
        return Meter(accounts, self) if accounts else None

    def follow(self, rights: Rights) -> None:
        """Take over changed quotas."""
        if rights.quotas is self._quotas:
            return
        self._quotas = rights.quotas
        for subject in [subject for subject in self._accounts if subject not in rights.quotas]:
            del self._accounts[subject]
        for subject, limits in rights.quotas.items():
            account = self._accounts.setdefault(subject, Account(subject, self.clock))
            account.set(limits)

    # --- what there is ----------------------------------------------------------------------------------

    def topics(self, account: Account, image: MetadataImage) -> tuple[int, int]:
        """The topics and partitions of a tenant."""
        its = [topic for topic in image.topics.values() if topic.name.startswith(account.prefix)]
        return len(its), sum(len(topic.partitions) for topic in its)

    def groups(self, account: Account) -> set[str]:
        """The groups of a tenant that this broker coordinates."""
        return {group for group in self._held.groups() if group.startswith(account.prefix)}

    def stored(self, account: Account, image: MetadataImage) -> int:
        """The bytes that a tenant has stored, without replicas."""
        now = self.clock.monotonic()
        if now - account.stored_at >= STORED_SECONDS:
            sizes = [
                partition.log.size_bytes
                for partition in self._held.partitions()
                if partition.log is not None and partition.name.topic.startswith(account.prefix)
            ]
            everywhere = self.topics(account, image)[1]
            account.stored_bytes = sum(sizes) * max(len(sizes), everywhere) // max(1, len(sizes))
            account.stored_at = now
        return account.stored_bytes

    def usage(self, image: MetadataImage) -> Iterator[Used]:
        """Yield how much of every limit is used on this broker."""
        self.follow(image.access.rights)
        now = self.clock.monotonic()
        for subject, account in sorted(self._accounts.items()):
            for limit, maximum in account.limits.items():
                match limit:
                    case "write_rate" | "read_rate":
                        used = round(account.paces[limit].per_second(now))
                    case "connections":
                        used = account.connections
                    case "stored_bytes":
                        used = self.stored(account, image)
                    case "topics":
                        used = self.topics(account, image)[0]
                    case "partitions":
                        used = self.topics(account, image)[1]
                    case _:
                        used = len(self.groups(account))
                pace = account.paces.get(limit)
                throttled_ms = 0 if pace is None else round(1000 * pace.delayed_seconds)
                yield Used(subject, limit, used, maximum, throttled_ms)

    # --- for administrators -----------------------------------------------------------------------------

    def look(self, image: MetadataImage) -> None:
        """Warn about limits that are nearly reached. To be called now and then."""
        if not image.access.rights.quotas:
            return
        now = self.clock.monotonic()
        for subject, limit, used, maximum, _ in self.usage(image):
            warned_at, what = self._accounts[subject].warned_at, f"{limit} {used >= maximum}"
            if used >= WARNING * maximum and now - warned_at.get(what, -WARNING_SECONDS) >= WARNING_SECONDS:
                warned_at[what] = now
                event(
                    _log,
                    logging.WARNING,
                    "quota_used_up" if used >= maximum else "quota_nearly_used",
                    subject=subject,
                    limit=limit,
                    used=used,
                    maximum=maximum,
                )

    def gauges(self, image: MetadataImage) -> Iterator[Gauge]:
        """Yield the metrics of quotas."""
        for subject, limit, used, maximum, throttled_ms in self.usage(image):
            labels = {"subject": subject, "limit": limit}
            yield "quota_used", labels, used
            yield "quota_limit", labels, maximum
            if limit in self._accounts[subject].paces:
                yield "quota_throttled_seconds_total", labels, throttled_ms / 1000
