"""What a client tells of itself, for people and for Prometheus."""

from __future__ import annotations

from types import SimpleNamespace

from prometheus_client.parser import text_string_to_metric_families

from millpond._core.counters import Counters
from millpond.errors import UnknownTopic
from millpond.stats import stats_of


def batch(count, created_at, error=None, parts=None):
    return SimpleNamespace(count=count, created_at=created_at, error=error, parts=parts)


def test_records_are_counted_with_their_times_and_errors():
    counters = Counters()
    counters.settled([batch(90, 0.0)], 0.004)
    counters.settled([batch(10, 0.0)], 0.3)
    lost = batch(2, 0.0, UnknownTopic(topic="t"))
    counters.settled([batch(3, 0.0, parts=[lost, batch(1, 0.0)])], 100.0)
    found = stats_of(counters, 'a "client"')
    assert (found.records_sent, found.send_errors) == (101, {"UNKNOWN_TOPIC": 2})
    assert (found.send_time(0.5), found.send_time(0.95), found.send_time(1.0)) == (0.005, 0.5, float("inf"))
    assert stats_of(Counters(), "").send_time() is None
    samples = {
        (sample.name, sample.labels.get("le") or sample.labels.get("code")): sample.value
        for family in text_string_to_metric_families(found.prometheus())
        for sample in family.samples
    }
    assert samples["millpond_client_records_sent_total", None] == 101
    assert samples["millpond_client_send_errors_total", "UNKNOWN_TOPIC"] == 2
    assert samples["millpond_client_send_seconds_bucket", "0.005"] == 90
    assert samples["millpond_client_send_seconds_bucket", "+Inf"] == 101
