"""Measures how busy a broker is, and which clients keep it busy.

`observe/loop_lag.py` feeds `ProcessLoad`. Each call counts into the `ClientTraffic` of its client ID, and
`broker.py` calls `ClientLoad.sample` once a second.
"""

from __future__ import annotations

import shlex
from collections import Counter, deque
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from heapq import nlargest
from typing import Final

RECENT_SAMPLES: Final = 5
"""How many samples, one a second, the reported CPU, lag and rates cover."""
OVERLOAD_SAMPLES: Final = 15
"""Overload starts when two thirds of this many samples are slow, and ends when at most one third are. A pause
of any length is a single sample."""
OVERLOAD_LAG_SECONDS: Final = 0.1
"""A sample is slow if the event loop's lag reaches this."""
OVERLOAD_WAIT_SECONDS: Final = 1.0
"""A sample is also slow if its requests waited this long in total: on average, one was always waiting."""
WAIT_SECONDS_MIN: Final = 0.005
"""Shorter waits are not counted, since users do not notice them however many there are."""
NAMED_MAX: Final = 100
"""How many client IDs are reported by name. The rest are summed, since programs may generate IDs."""
OTHERS: Final = "(others)"
_PRINCIPAL: Final = "PRINCIPAL"
BYTES_PER_BATCH: Final = 32 << 10
"""When clients are ranked, this many bytes weigh as much as one request, batch or delivery."""


class ProcessLoad:
    """The recent CPU use, event loop lag and request waits of this process."""

    def __init__(self) -> None:
        self._lags: deque[float] = deque(maxlen=RECENT_SAMPLES)
        self._cpu_shares: deque[float] = deque(maxlen=RECENT_SAMPLES)
        self._slow_samples: deque[bool] = deque(maxlen=OVERLOAD_SAMPLES)
        self._sampled_wait_seconds = 0.0
        self.wait_seconds_total = 0.0
        self.is_overloaded = False

    def note_wait(self, seconds: float) -> None:
        """Record how long a request waited behind the bulk requests of other streams (rule 80).

        Its own waits for quotas, long polls and followers do not belong here.
        """
        if seconds >= WAIT_SECONDS_MIN:
            self.wait_seconds_total += seconds

    def sample(self, lag_seconds: float, cpu_share: float) -> None:
        """Record one measurement. `cpu_share` is 1 for a fully used core."""
        self._lags.append(lag_seconds)
        self._cpu_shares.append(cpu_share)
        waited = self.wait_seconds_total - self._sampled_wait_seconds
        self._sampled_wait_seconds = self.wait_seconds_total
        self._slow_samples.append(lag_seconds >= OVERLOAD_LAG_SECONDS or waited >= OVERLOAD_WAIT_SECONDS)
        slow = sum(self._slow_samples)
        if 3 * slow >= 2 * OVERLOAD_SAMPLES:
            self.is_overloaded = True
        elif 3 * slow <= OVERLOAD_SAMPLES:
            self.is_overloaded = False

    @property
    def cpu_share(self) -> float:
        """The recent mean CPU use, as a share of one core."""
        return sum(self._cpu_shares) / max(1, len(self._cpu_shares))

    @property
    def lag_seconds(self) -> float:
        """The recent median lag."""
        lags = sorted(self._lags)
        return lags[len(lags) // 2] if lags else 0.0

    def describe_overload(self, clients: ClientLoad, is_secured: bool) -> str:
        """Return the reason for the health problem, or an empty string if there is no overload."""
        if not self.is_overloaded:
            return ""
        cpu = f"at {self.cpu_share:.0%} CPU"
        reason = f"event loop lag is {1000 * self.lag_seconds:,.0f} ms, {cpu}"
        if self.lag_seconds < OVERLOAD_LAG_SECONDS:
            reason = f"bulk requests wait behind those of other clients, {cpu}"
            reason += ". The bottleneck may be the CPU, the disk or the followers"
        _, counts = clients.recent()
        if not counts:
            return reason
        client_id, its = next(iter(counts.items()))
        rate = "read_rate" if its["bytes_out"] > its["bytes_in"] else "write_rate"
        advice = f"Limit its rate per broker: millpond quota set {_PRINCIPAL} {rate}=10MB"
        if not is_secured:
            advice = "Slow it down, or enable security and give it a quota"
        return f"{reason}. The busiest client is {client_id!r:.100}. {advice}"


@dataclass(slots=True)
class ClientTraffic:
    """What the calls of one client ID have sent and read since the last sample."""

    requests: int = 0
    batches_in: int = 0
    bytes_in: int = 0
    bytes_out: int = 0
    deliveries: int = 0
    """The responses with records, to consumers and workers."""
    open_calls: int = 0
    principal: str = ""
    """Who makes the calls. Empty if several principals use this client ID."""

    def take(self) -> Counter[str]:
        """Return the counts by name, and reset them."""
        counts = Counter(
            requests=self.requests,
            batches_in=self.batches_in,
            bytes_in=self.bytes_in,
            bytes_out=self.bytes_out,
            deliveries=self.deliveries,
        )
        self.requests = self.batches_in = self.bytes_in = self.bytes_out = self.deliveries = 0
        return counts


class ClientLoad:
    """The traffic of the busiest client IDs. Used only on the event loop's thread."""

    def __init__(self) -> None:
        # Bounded by the broker's limit of streams, plus the calls that ended since the last sample.
        self._counting: dict[str, ClientTraffic] = {}
        # The duration of each recent sample, and its counts for at most NAMED_MAX client IDs and OTHERS.
        self._recent: deque[tuple[float, dict[str, Counter[str]]]] = deque(maxlen=RECENT_SAMPLES)
        self._sampled_at: float | None = None
        # The counters of the metrics. The ID that has been out of the busiest for longest comes first.
        self._totals: dict[str, Counter[str]] = {}
        self._others_total = ClientTraffic().take()

    @contextmanager
    def call(self, client_id: str, principal: str = "") -> Iterator[ClientTraffic]:
        """Count a call as one request, and yield the object that counts its further traffic."""
        if (traffic := self._counting.get(client_id)) is None:
            traffic = self._counting[client_id] = ClientTraffic(principal=principal)
        elif traffic.principal != principal:
            traffic.principal = ""
        traffic.requests += 1
        traffic.open_calls += 1
        try:
            yield traffic
        finally:
            traffic.open_calls -= 1

    def sample(self, now: float) -> None:
        """Move the traffic since the last sample into the rates and totals. `now` is in seconds."""
        before, self._sampled_at = self._sampled_at, now
        if before is None or now <= before:
            return
        counts = {key: each.take() for key, each in self._counting.items() if each.requests or each.bytes_out}
        self._counting = {key: each for key, each in self._counting.items() if each.open_calls}
        counts = _busiest(counts)
        self._recent.append((now - before, counts))
        for client_id, added in reversed(counts.items()):
            if client_id == OTHERS:
                self._others_total.update(added)
            else:
                total = self._totals[client_id] = self._totals.pop(client_id, Counter())
                total.update(added)
        for client_id in list(self._totals)[:-NAMED_MAX]:
            del self._totals[client_id]

    def recent(self) -> tuple[float, dict[str, Counter[str]]]:
        """Return how many seconds the recent samples cover, and their counts by client ID, busiest first."""
        sums: dict[str, Counter[str]] = {}
        for _, counts in self._recent:
            for client_id, added in counts.items():
                sums.setdefault(client_id, Counter()).update(added)
        return sum(seconds for seconds, _ in self._recent), _busiest(sums)

    def with_principal(self, warning: str) -> str:
        """Put the busiest client's principal, if it is known, into the current overload warning."""
        traffic = self._counting.get(next(iter(self.recent()[1]), OTHERS))
        if traffic is None or not traffic.principal:
            return warning
        return shlex.quote(traffic.principal).join(warning.rsplit(_PRINCIPAL, 1))

    def gauges(self) -> Iterator[tuple[str, Mapping[str, str], float]]:
        """Yield the counters of the metrics."""
        for client_id, total in (*self._totals.items(), (OTHERS, self._others_total)):
            labels = {"client_id": client_id}
            for name, count in total.items():
                yield f"client_{name}_total", labels, count


def _busiest(counts: dict[str, Counter[str]]) -> dict[str, Counter[str]]:
    """Return the NAMED_MAX busiest client IDs in order, and then the sum of the rest as OTHERS."""

    def weight(client_id: str) -> float:
        its = counts[client_id]
        messages = its["requests"] + its["batches_in"] + its["deliveries"]
        return messages + (its["bytes_in"] + its["bytes_out"]) / BYTES_PER_BATCH

    named = nlargest(NAMED_MAX, (key for key in counts if key != OTHERS), key=weight)
    busiest = {client_id: counts[client_id] for client_id in named}
    for client_id in counts.keys() - busiest.keys():
        busiest.setdefault(OTHERS, Counter()).update(counts[client_id])
    return busiest
