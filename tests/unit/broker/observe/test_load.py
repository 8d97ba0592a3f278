"""When a broker counts as overloaded, and which clients it names."""

from __future__ import annotations

import pytest

from millpond_broker.observe.load import NAMED_MAX, OTHERS, RECENT_SAMPLES, ClientLoad, ProcessLoad


@pytest.mark.parametrize(
    ("lags", "is_overloaded"),
    [
        ([0.02] * 60, False),
        ([25.0] + [0.001] * 5, False),
        ([0.5] * 9, False),
        ([0.3, 0.001, 0.001] * 20, False),
        ([0.15] * 10, True),
        ([0.15] * 15 + [0.001] * 9, True),
        ([0.15] * 15 + [0.001] * 10, False),
    ],
)
def test_only_sustained_lag_is_overload_even_at_full_cpu(lags: list[float], is_overloaded: bool) -> None:
    load = ProcessLoad()
    for lag in lags:
        load.sample(lag, 1.0)
    assert load.is_overloaded == bool(load.describe_overload(ClientLoad(), is_secured=False)) == is_overloaded


@pytest.mark.parametrize(
    ("seconds", "waits_per_second", "wait", "is_overloaded"),
    [
        pytest.param(10, 200, 0.01, True, id="ten bulk producers"),
        pytest.param(9, 500, 0.1, False, id="a burst"),
        pytest.param(60, 10_000, 0.001, False, id="many short waits"),
        pytest.param(60, 3, 0.1, False, id="a few long waits"),
    ],
)
def test_sustained_waiting_is_overload_without_lag(
    seconds: int, waits_per_second: int, wait: float, is_overloaded: bool
) -> None:
    load = ProcessLoad()
    for _ in range(seconds):
        for _ in range(waits_per_second):
            load.note_wait(wait)
        load.sample(0.002, 0.7)
    assert load.is_overloaded == is_overloaded
    for _ in range(10):
        load.sample(0.002, 0.7)
    assert not load.is_overloaded


def totals(load: ClientLoad, name: str) -> dict[str, float]:
    return {labels["client_id"]: value for metric, labels, value in load.gauges() if metric == name}


def test_rates_cover_the_recent_samples_of_a_call_that_stays_open() -> None:
    load = ClientLoad()
    load.sample(0)
    with load.call("shop") as traffic:
        for second in range(1, 21):
            traffic.bytes_out += 10
            load.sample(second)
    seconds, counts = load.recent()
    assert counts["shop"]["bytes_out"] / seconds == 10
    for second in range(RECENT_SAMPLES):
        load.sample(21 + second)
    assert load.recent() == (RECENT_SAMPLES, {})
    assert totals(load, "client_bytes_out_total") == {"shop": 200, OTHERS: 0}


def test_a_flood_is_named_however_many_clients_came_first() -> None:
    load = ClientLoad()
    load.sample(0)
    for second in range(1, 4):
        for number in range(2 * NAMED_MAX):
            with load.call(f"generated-{second}-{number}") as traffic:
                traffic.batches_in += 1
        if second > 1:
            with load.call("small") as small, load.call("large") as large:
                small.batches_in += 5000
                large.bytes_in += 50 << 20
        load.sample(second)
    _, counts = load.recent()
    assert (list(counts)[:2], list(counts)[NAMED_MAX:]) == (["small", "large"], [OTHERS])
    assert sum(each["batches_in"] for each in counts.values()) == 10_000 + 6 * NAMED_MAX
    batches = totals(load, "client_batches_in_total")
    assert (len(batches), batches["small"], batches[OTHERS]) == (NAMED_MAX + 1, 10_000, 3 * NAMED_MAX + 4)


@pytest.mark.parametrize(
    ("readers", "busiest", "quota"), [(1, "prices", "write_rate"), (100, "dashboards", "read_rate")]
)
def test_the_warning_names_the_busiest_client_and_readers_count_by_deliveries(
    readers: int, busiest: str, quota: str
) -> None:
    process, clients = ProcessLoad(), ClientLoad()
    clients.sample(0)
    with clients.call("prices") as producer, clients.call("dashboards") as consumers:
        producer.requests, producer.batches_in, producer.bytes_in = 100, 100, 5000
        consumers.deliveries, consumers.bytes_out = 100 * readers, 5000 * readers
    clients.sample(1)
    for _ in range(10):
        process.sample(0.2, 1.0)
    warning = process.describe_overload(clients, is_secured=True)
    assert repr(busiest) in warning
    assert f"millpond quota set PRINCIPAL {quota}=" in warning
    assert "quota set" not in process.describe_overload(clients, is_secured=False)


@pytest.mark.parametrize(("other", "named"), [("shop", "shop"), ("billing", "PRINCIPAL")])
def test_the_principal_is_named_only_if_no_other_uses_the_client_id(other: str, named: str) -> None:
    clients = ClientLoad()
    clients.sample(0)
    with clients.call("web", "shop"), clients.call("web", other), clients.call("web", "shop"):
        clients.sample(1)
        assert clients.with_principal("quota set PRINCIPAL") == f"quota set {named}"


def test_a_client_that_calls_itself_others_adds_no_second_series() -> None:
    load = ClientLoad()
    load.sample(0)
    with load.call(OTHERS):
        load.sample(1)
    assert [value for name, _, value in load.gauges() if name == "client_requests_total"] == [1]
