"""Tracks what principals and tenants use of this broker, and enforces their quotas.

A client that exceeds a rate is throttled: answers are delayed, and nothing more is read. A request that would
exceed a limit on a total is refused with QuotaExceeded. Each broker counts rates, connections and groups
separately. Topics, partitions and stored bytes are counted for the whole cluster: a broker that does not have
all of a tenant's partitions assumes that the others are as large as its own.

`access.authorizer` gives each caller with a quota its `Meter`, which `rpc.gate` and the streams use.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Final, NamedTuple

from millpond.wire.errors import QuotaExceeded
from millpond.wire.errors.broker import HELD_BACK
from millpond_broker.core.access.limits import LIMITS, WARNING
from millpond_broker.core.access.rules import TENANT, Rights, prefix_of
from millpond_broker.core.access.token_bucket import TokenBucket
from millpond_broker.core.cluster.early_warnings import Use
from millpond_broker.core.metadata.image import MetadataImage
from millpond_broker.observe.logs import event
from millpond_broker.observe.metrics import Gauge
from millpond_broker.replication.partition import Partition
from millpond_broker.system import Clock

_log: Final = logging.getLogger(__name__)

STORED_SECONDS: Final = 2.0
"""How long a tenant's stored size is cached. Computing it visits every partition."""
WARNING_SECONDS: Final = 3600.0
"""The time between two warnings about the same limit."""


class Hold:
    """Throttles a stream: pauses its sending, and wakes it when the pause is over."""

    def __init__(self, wake: Callable[[], None]) -> None:
        self.wait_seconds: Callable[[], float] | None = None
        """Returns how long to pause because the caller has read too fast. None if it has no read quota."""
        self._wake = wake
        self._timer: asyncio.TimerHandle | None = None

    def is_on(self) -> bool:
        """Whether the stream is throttled now. If so, a timer wakes it when the pause is over."""
        if self.wait_seconds is None or not (seconds := self.wait_seconds()):
            return False
        if self._timer is None:  # one timer is enough, however often the stream asks
            self._timer = asyncio.get_running_loop().call_later(seconds, self._end_pause)
        return True

    def _end_pause(self) -> None:
        self._timer = None
        self._wake()


class LocalResources(NamedTuple):
    """Functions that list this broker's partitions and consumer groups, to measure quota usage."""

    partitions: Callable[[], Iterable[Partition]]
    groups: Callable[[], Iterable[str]]
    """The names of the consumer groups that this broker coordinates."""


class LimitUsage(NamedTuple):
    """The current usage of one quota limit by a principal or tenant."""

    subject: str
    limit: str
    used: int
    maximum: int
    throttled_ms: int = 0
    """How long responses have been delayed in total."""


class Account:
    """The quota of one principal or tenant, and its usage."""

    def __init__(self, subject: str, clock: Clock) -> None:
        self.subject: Final = subject
        self.limits: Mapping[str, int] = {}
        self.connections = 0
        self.token_buckets: dict[str, TokenBucket] = {}
        """The rate limiters, by the name of the limit."""
        self.stored_bytes = 0
        self.stored_at = -STORED_SECONDS
        """When `stored_bytes` was computed, on the monotonic clock."""
        self.warned_at: dict[str, float] = {}
        """When the last warning was logged, by limit and by whether the limit was reached."""
        self._clock = clock

    @property
    def prefix(self) -> str:
        """The prefix of the tenant's names."""
        return prefix_of(self.subject.removeprefix(TENANT))

    def remove_connection(self) -> None:
        """Subtract a closed connection from the count."""
        self.connections -= 1

    def set(self, limits: Mapping[str, int]) -> None:
        """Apply new limits."""
        self.limits, now = limits, self._clock.monotonic()
        for limit in ("write_rate", "read_rate"):
            if limit not in limits:
                self.token_buckets.pop(limit, None)
            elif limit in self.token_buckets:
                self.token_buckets[limit].rate = limits[limit]
            else:
                self.token_buckets[limit] = TokenBucket(limits[limit], now)

    def check(self, limit: str, used: int, added: int = 1) -> None:
        """Raise QuotaExceeded if `used + added` exceeds the named limit."""
        maximum = self.limits.get(limit)
        if maximum is not None and used + added > maximum:
            raise QuotaExceeded(subject=self.subject, limit=limit, maximum=maximum)


class Meter:
    """Enforces the quotas of one caller: its own, and those of its tenant."""

    def __init__(self, accounts: tuple[Account, ...], quotas: Quotas) -> None:
        self._accounts = accounts
        self._quotas = quotas

    def take(self, rate: str, size_bytes: int) -> None:
        """Count bytes against the limit `rate`: "write_rate" or "read_rate"."""
        now = self._quotas.clock.monotonic()
        for account in self._accounts:
            if (token_bucket := account.token_buckets.get(rate)) is not None:
                token_bucket.take(size_bytes, now)

    def wait_seconds(self, rate: str) -> float:
        """Return how long to wait before more is written or read; usually 0."""
        now = self._quotas.clock.monotonic()
        waits = [
            account.token_buckets[rate].wait_seconds(now)
            for account in self._accounts
            if rate in account.token_buckets
        ]
        return max(waits, default=0.0)

    def why_held_back(self, rate: str) -> str:
        """Return the error text that tells a throttled caller which quota applies."""
        subjects = [account.subject for account in self._accounts if rate in account.token_buckets]
        return f"{HELD_BACK} {rate} of {' and '.join(map(repr, subjects))}"

    @contextmanager
    def connected(self) -> Iterator[None]:
        """Count one connection against the quotas until the block ends. Raises QuotaExceeded."""
        with ExitStack() as cleanup:
            for account in self._accounts:
                account.check("connections", account.connections)
                account.connections += 1
                cleanup.callback(account.remove_connection)
            yield

    def check_topics(self, image: MetadataImage, topics: int, partitions: int) -> None:
        """Raise QuotaExceeded if this many more topics and partitions would exceed the tenant's quota."""
        for account in self._accounts:
            if account.subject.startswith(TENANT):
                its = self._quotas.topics(account, image)
                account.check("topics", its[0], topics)
                account.check("partitions", its[1], partitions)

    def check_group(self, group: str) -> None:
        """Raise QuotaExceeded if the consumer group is new and would exceed a quota."""
        for account in self._accounts:
            if "groups" in account.limits:
                names = self._quotas.groups(account)
                if group not in names:
                    account.check("groups", len(names))

    def check_stored_bytes(
        self, image: MetadataImage, others: Callable[[str], int] = lambda _prefix: 0
    ) -> None:
        """Raise QuotaExceeded if a `stored_bytes` quota is used up.

        `others` takes a tenant's prefix, and returns the bytes that the tenant stores besides records.
        """
        for account in self._accounts:
            if "stored_bytes" in account.limits:
                stored_bytes = self._quotas.stored(account, image) + others(account.prefix)
                account.check("stored_bytes", stored_bytes)


class Quotas:
    """The accounts of all principals and tenants that have a quota. Used only on the event loop's thread."""

    def __init__(self, clock: Clock, held: LocalResources) -> None:
        self.clock: Final = clock
        self._held = held
        self._accounts: dict[str, Account] = {}
        """By subject, for the principals and tenants that have a quota."""
        self._quotas: Mapping[str, Mapping[str, int]] = {}

    def meter(self, rights: Rights, name: str, tenant: str) -> Meter | None:
        """Return the meter of a principal, or None if neither it nor its tenant has a quota."""
        self.follow(rights)
        subjects = (name, TENANT + tenant)
        accounts = tuple(self._accounts[subject] for subject in subjects if subject in self._accounts)
        return Meter(accounts, self) if accounts else None

    def follow(self, rights: Rights) -> None:
        """Create, update and remove accounts to match the quotas in `rights`."""
        if rights.quotas is self._quotas:
            return
        self._quotas = rights.quotas
        for subject in [subject for subject in self._accounts if subject not in rights.quotas]:
            del self._accounts[subject]
        for subject, limits in rights.quotas.items():
            account = self._accounts.setdefault(subject, Account(subject, self.clock))
            account.set(limits)

    # --- usage ----------------------------------------------------------------------------------------

    def topics(self, account: Account, image: MetadataImage) -> tuple[int, int]:
        """Return how many topics and partitions a tenant has."""
        its = [topic for topic in image.topics.values() if topic.name.startswith(account.prefix)]
        return len(its), sum(len(topic.partitions) for topic in its)

    def groups(self, account: Account) -> set[str]:
        """Return the groups of a tenant that this broker coordinates."""
        return {group for group in self._held.groups() if group.startswith(account.prefix)}

    def stored(self, account: Account, image: MetadataImage) -> int:
        """Return an estimate of the bytes that a tenant has stored, not counting replicas.

        The partitions that this broker does not have are assumed to be as large as those that it has.
        """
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

    def usage(self, image: MetadataImage) -> Iterator[LimitUsage]:
        """Yield how much of every limit is used on this broker."""
        self.follow(image.access.rights)
        now = self.clock.monotonic()
        for subject, account in sorted(self._accounts.items()):
            for limit, maximum in account.limits.items():
                match limit:
                    case "write_rate" | "read_rate":
                        used = round(account.token_buckets[limit].per_second(now))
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
                token_bucket = account.token_buckets.get(limit)
                throttled_ms = 0 if token_bucket is None else round(1000 * token_bucket.delayed_seconds)
                yield LimitUsage(subject, limit, used, maximum, throttled_ms)

    # --- for administrators -----------------------------------------------------------------------------

    def uses(self, image: MetadataImage) -> Iterator[Use]:
        """Yield how much of each limit is used, except for rates: those only delay requests, and refuse
        none.
        """
        for subject, limit, used, maximum, _ in self.usage(image):
            if not LIMITS[limit].is_rate:
                yield Use(f"quota {limit} of {subject}", used, maximum)

    def warn_near_limits(self, image: MetadataImage) -> None:
        """Warn about limits that are nearly reached. Call this periodically."""
        if not image.access.rights.quotas:
            return
        now = self.clock.monotonic()
        for subject, limit, used, maximum, _ in self.usage(image):
            warned_at = self._accounts[subject].warned_at
            what = f"{limit} {used >= maximum}"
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
            if limit in self._accounts[subject].token_buckets:
                yield "quota_throttled_seconds_total", labels, throttled_ms / 1000
