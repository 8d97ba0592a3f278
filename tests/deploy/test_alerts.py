"""Each alert fires for its fault, and for nothing else: judged by Prometheus' own `promtool`.

A healthy cluster of three brokers is the background. Each fault changes some of its series, and exactly the
alerts in its row have to fire. The series are made up; tests/soak/alerts.py causes real faults.
"""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from pathlib import Path
from typing import Final

import pytest
import yaml

ALERTS: Final = Path(__file__).parents[2] / "deploy" / "monitoring" / "alerts.yml"
MINUTES: Final = 80
"""For which there are samples, one a minute. Alerts are looked at in the end."""
BUCKETS: Final = ("0.001", "0.25", "0.5", "1.0", "+Inf")

HEALTH_PROBLEMS: Final = (
    "disk_full open_files disk_hangs log_failed log_damaged records_lost clock address_unreachable"
    " certificate disk_slow disk_reserve disk_low token_expires client_certificate limit_near"
    " issuer_unreachable overloaded"
    " dead_letters_expire group_unattended split_keys"
).split()
QUEUE: Final = 'topic="emails",group="mailers"'
TASK: Final = 'app="shop",task="welcome"'
BY_BROKER: Final = {
    # A few bad jobs of a large batch are still being retried.
    f"millpond_attempts_streak_failed{{{TASK}}}": "4",
    f"millpond_attempts_streak_done{{{TASK}}}": "300",
    f"millpond_attempts_streak_seconds{{{TASK}}}": "80",
    f"millpond_queue_streak_failed{{{QUEUE}}}": "4",
    f"millpond_queue_streak_done{{{QUEUE}}}": "300",
    f"millpond_queue_streak_seconds{{{QUEUE}}}": "80",
    'millpond_queue_blocked_keys{topic="keyed",group="g"}': "3",
    'millpond_queue_oldest_seconds{topic="keyed",group="g"}': "30",
    'millpond_queue_paused_keys{topic="held",group="g"}': "2",
    'millpond_queue_oldest_seconds{topic="held",group="g"}': "7200",
    'millpond_queue_ready{topic="steady",group="g"}': "50",
    'millpond_queue_waiting{topic="steady",group="g"}': "1",
    'millpond_queue_oldest_seconds{topic="steady",group="g"}': "5",
    # One job of a rare task has failed three times.
    'millpond_attempts_streak_failed{app="shop",task="rare"}': "1",
    'millpond_attempts_streak_done{app="shop",task="rare"}': "0",
    'millpond_attempts_streak_seconds{app="shop",task="rare"}': "20",
    # Many jobs have failed once, at the same time.
    'millpond_attempts_streak_failed{app="shop",task="burst"}': "40",
    'millpond_attempts_streak_done{app="shop",task="burst"}': "0",
    'millpond_attempts_streak_seconds{app="shop",task="burst"}': "5",
    "up": "1",
    "millpond_controller_unheard_seconds": "0",
    "millpond_partitions_without_leader": "0",
    "millpond_partitions_under_min_insync": "0",
    "millpond_partitions_under_replicated": "0",
    "millpond_partitions_moving": "0",
    'millpond_brokers{state="running"}': "3",
    'millpond_brokers{state="fenced"}': "0",
    **{f'millpond_trouble{{kind="{kind}"}}': "0" for kind in HEALTH_PROBLEMS},
    "millpond_sync_failures_total": "0",
    'millpond_isr_shrinks_total{replica="2"}': "12",
    'millpond_isr_shrinks_total{replica="2",reason="reassigned"}': "0+12",
    "millpond_disk_free_bytes": "100000000000-1000000",
    "millpond_unanswered_bytes": "1000",
    "millpond_unanswered_bytes_max": "64000000",
    'millpond_group_lag_seconds{topic="orders",partition="0",group="billing"}': "2",
    'millpond_group_members_stuck{group="billing"}': "0",
    'millpond_group_paused{group="billing"}': "0",
    f"millpond_queue_ready{{{QUEUE}}}": "10",
    f"millpond_queue_oldest_seconds{{{QUEUE}}}": "1",
    f"millpond_queue_dead_total{{{QUEUE}}}": "3",
    f"millpond_queue_cut_total{{{QUEUE}}}": "3",
    f"millpond_queue_full{{{QUEUE}}}": "0",
    'millpond_queue_ready{topic="bounded",group="g"}': "10",
    'millpond_queue_leased{topic="bounded",group="g"}': "0",
    'millpond_queue_waiting{topic="bounded",group="g"}': "0",
    'millpond_queue_depth{topic="bounded",group="g"}': "1000",
    'millpond_topic_refused_total{topic="emails",code="QUOTA_EXCEEDED"}': "7",
    f"millpond_queue_unattended_days{{{QUEUE}}}": "0",
    'millpond_scheduled_late_seconds{topic="emails"}': "0.1",
    'millpond_transaction_open_seconds{topic="invoices"}': "2",
    'millpond_scheduled_set_aside{topic="emails"}': "0",
    'millpond_idempotency_window_seconds{topic="orders",partition="0"}': "86400",
    "millpond_standby_moment_age_seconds": "4",
    "millpond_standby_source_gone_back": "0",
    "millpond_standby_gaps": "1",  # from long ago
    'millpond_cluster_role{role="standby"}': "1",
    'millpond_cluster_role{role="closed"}': "0",
    **{
        f'millpond_{name}_seconds_bucket{{le="{bound}"}}': "0+600"
        for name in ("sync", "loop_lag")
        for bound in BUCKETS
    },
}
"""What each of three brokers tells: a value that stays, or one with its change a minute."""

SLOW: Final = {"0.001": "0", "0.25": "0", "0.5": "0", "1.0": "0+600", "+Inf": "0+600"}
FAULTS: Final = {
    "MillpondBrokerDown": {"up": "0"},
    "MillpondNoController": {"millpond_is_controller": "0"},
    "MillpondOutOfTouch": {"millpond_controller_unheard_seconds": "0+60"},
    "MillpondPartitionsWithoutLeader": {"millpond_partitions_without_leader": "2"},
    "MillpondUnderMinInsync": {"millpond_partitions_under_min_insync": "2"},
    "MillpondUnderReplicated": {"millpond_partitions_under_replicated": "2"},
    "MillpondReplicaFlapping": {'millpond_isr_shrinks_total{replica="2"}': "0+12"},
    "MillpondBrokerFenced": {'millpond_brokers{state="fenced"}': "1"},
    "MillpondDiskFull": {'millpond_trouble{kind="disk_full"}': "1"},
    "MillpondDiskLow": {'millpond_trouble{kind="disk_low"}': "1"},
    "MillpondDiskFillsUp": {"millpond_disk_free_bytes": "100000000000-500000000"},
    "MillpondStorageTrouble": {'millpond_trouble{kind="disk_hangs"}': "1"},
    "MillpondSlowDisk": {'millpond_trouble{kind="disk_slow"}': "1"},
    "MillpondClock": {'millpond_trouble{kind="clock"}': "1"},
    "MillpondAddressUnreachable": {'millpond_trouble{kind="address_unreachable"}': "1"},
    "MillpondCertificate": {'millpond_trouble{kind="certificate"}': "1"},
    "MillpondTokenExpires": {'millpond_trouble{kind="token_expires"}': "1"},
    "MillpondIssuerUnreachable": {'millpond_trouble{kind="issuer_unreachable"}': "1"},
    "MillpondClientCertificate": {'millpond_trouble{kind="client_certificate"}': "1"},
    "MillpondLimitNear": {'millpond_trouble{kind="limit_near"}': "1"},
    "MillpondSyncFailures": {"millpond_sync_failures_total": "0+1"},
    "MillpondSlowSync": {f'millpond_sync_seconds_bucket{{le="{at}"}}': rate for at, rate in SLOW.items()},
    "MillpondLoopLag": {f'millpond_loop_lag_seconds_bucket{{le="{at}"}}': rate for at, rate in SLOW.items()},
    "MillpondUnansweredBytes": {"millpond_unanswered_bytes": "60000000"},
    "MillpondGroupLagGrows": {
        'millpond_group_lag_seconds{topic="orders",partition="0",group="billing"}': "0+60"
    },
    "MillpondGroupBehind": {
        'millpond_group_lag_seconds{topic="orders",partition="0",group="billing"}': "900"
    },
    "MillpondPartitionStuck": {
        'millpond_group_partition_stuck_seconds{topic="orders",partition="0",group="billing"}': "0+60",
        'millpond_group_members_stuck{group="billing"}': "1",
    },
    "MillpondMembersStuck": {'millpond_group_members_stuck{group="billing"}': "1"},
    "MillpondTaskFailing": {'millpond_attempts_streak_failed{app="shop",task="rare"}': "3"},
    "MillpondQueueFailing": {f"millpond_queue_streak_failed{{{QUEUE}}}": "2000"},
    "MillpondDeadLetters": {f"millpond_queue_dead_total{{{QUEUE}}}": "0+1"},
    "MillpondQueueFull": {f"millpond_queue_full{{{QUEUE}}}": "1"},
    "MillpondQueueAtDepth": {'millpond_queue_leased{topic="bounded",group="g"}': "970"},
    "MillpondWritesRefused": {'millpond_topic_refused_total{topic="emails",code="QUOTA_EXCEEDED"}': "0+5"},
    "MillpondQueueGrows": {
        f"millpond_queue_ready{{{QUEUE}}}": "0+100",
        f"millpond_queue_oldest_seconds{{{QUEUE}}}": "0+60",
    },
    "MillpondQueueBehind": {'millpond_queue_oldest_seconds{topic="steady",group="g"}': "900"},
    "MillpondQueueKeysBlocked": {'millpond_queue_oldest_seconds{topic="keyed",group="g"}': "1200"},
    "MillpondQueueKeysPaused": {'millpond_queue_oldest_seconds{topic="held",group="g"}': "90000"},
    "MillpondQueueUnattended": {f"millpond_queue_unattended_days{{{QUEUE}}}": "36"},
    "MillpondQueueMessagesDeleted": {f"millpond_queue_cut_total{{{QUEUE}}}": "0+1"},
    "MillpondDeadLettersExpire": {'millpond_trouble{kind="dead_letters_expire"}': "1"},
    "MillpondGroupUnattended": {'millpond_trouble{kind="group_unattended"}': "1"},
    "MillpondSplitKeys": {'millpond_trouble{kind="split_keys"}': "1"},
    "MillpondScheduledLate": {'millpond_scheduled_late_seconds{topic="emails"}': "0+60"},
    "MillpondTransactionHangs": {'millpond_transaction_open_seconds{topic="invoices"}': "0+60"},
    "MillpondScheduledSetAside": {'millpond_scheduled_set_aside{topic="emails"}': "1"},
    "MillpondIdempotencyWindowShort": {
        'millpond_idempotency_window_seconds{topic="orders",partition="0"}': "600"
    },
    "MillpondStandbyBehind": {"millpond_standby_moment_age_seconds": "0+60"},
    "MillpondStandbySourceGoneBack": {"millpond_standby_source_gone_back": "1"},
    "MillpondStandbyGap": {"millpond_standby_gaps": "1+1"},
    "MillpondPromotionUnfinished": {'millpond_cluster_role{role="closed"}': "1"},
}
"""By the one alert that each makes fire. It befalls broker 2, and of what the whole cluster tells, all."""


@pytest.mark.gate
def test_every_alert_has_its_fault() -> None:
    rules = [
        rule["alert"] for group in yaml.safe_load(ALERTS.read_text())["groups"] for rule in group["rules"]
    ]
    assert rules == list(FAULTS)


def _series(name: str, broker: int, value: str) -> dict[str, str]:
    metric, _, labels = name.rstrip("}").partition("{")
    every = ",".join(filter(None, (f'job="millpond",instance="b{broker}:7072"', labels)))
    change = value if "+" in value or "-" in value else f"{value}+0"
    return {"series": f"{metric}{{{every}}}", "values": f"{change}x{MINUTES}"}


def _overloaded() -> dict[str, object]:
    """Broker 2 reports overload, although its lag is below the alert's other threshold."""
    test = _test("MillpondLoopLag", {'millpond_trouble{kind="overloaded"}': "1"})
    return {**test, "name": "overloaded"}


def _paused_at_a_failure() -> dict[str, object]:
    """An operator is already at work."""
    fault = FAULTS["MillpondPartitionStuck"] | {'millpond_group_paused{group="billing"}': "1"}
    return {**_test(None, fault), "name": "paused at a failure"}


def _after_a_fail_over() -> dict[str, object]:
    """Broker 3 leads what broker 2 has led, and tells of its dead letters."""
    test = _test(None)
    name = f"millpond_queue_dead_total{{{QUEUE}}}"
    moved = {2: f"3+0x{MINUTES - 5} stale", 3: f"3+0x{MINUTES - 4} 6+0x4"}
    series = [
        each for each in test["input_series"] if not each["series"].startswith("millpond_queue_dead_total")
    ]
    series += [{**_series(name, broker, "3"), "values": values} for broker, values in moved.items()]
    return {**test, "name": "after a fail-over", "input_series": series}


def _after_a_group_is_deleted() -> dict[str, object]:
    """jirwin/burrow_exporter#17: groups that were gone raised alerts. This one had stalled before."""
    test = _test(None)
    name = 'millpond_group_lag_seconds{topic="orders",partition="0",group="gone"}'
    stalled = {**_series(name, 2, "0"), "values": f"0+0x{MINUTES - 12} 60+60x4 stale"}
    return {**test, "name": "after a group is deleted", "input_series": [*test["input_series"], stalled]}


def _test(alert: str | None, fault: dict[str, str] | None = None) -> dict[str, object]:
    """A cluster with the fault of this alert, or with none."""
    fault = fault or ({} if alert is None else FAULTS[alert])
    series = [_series("millpond_is_controller", 1, fault.get("millpond_is_controller", "1"))]
    for broker in (1, 2, 3):
        told = {**BY_BROKER, **(fault if broker == 2 else {})}
        told.pop("millpond_is_controller", None)
        series += [_series(name, broker, value) for name, value in told.items()]
    fired = [] if alert is None else [{"labels": f'{{alertname="{alert}"}}', "value": 1}]
    return {
        "name": alert or "a healthy cluster",
        "interval": "1m",
        "input_series": series,
        "promql_expr_test": [
            {
                "expr": 'count by (alertname) (ALERTS{alertstate="firing"})',
                "eval_time": f"{MINUTES}m",
                "exp_samples": fired,
            }
        ],
    }


def test_the_dashboard_shows_every_wait_that_alerts_watch() -> None:
    """Whoever is called has to see since when something grows: lag, late messages, open transactions."""
    alerts = [
        rule["expr"] for group in yaml.safe_load(ALERTS.read_text())["groups"] for rule in group["rules"]
    ]
    panels = json.loads(ALERTS.with_name("dashboard.json").read_text())["panels"]
    shown = " ".join(target["expr"] for panel in panels for target in panel["targets"])
    waits = set(re.findall(r"millpond_\w+_seconds(?=\W|_bucket)", " ".join(alerts)))
    assert "millpond_transaction_open_seconds" in waits
    assert {wait for wait in waits if wait not in shown} == set()


@pytest.mark.skipif(shutil.which("promtool") is None, reason="promtool is not installed (Debian: prometheus)")
@pytest.mark.gate
def test_alerts_fire_for_their_faults_and_are_quiet_otherwise(tmp_path: Path) -> None:
    tests = tmp_path / "tests.yml"
    every = [*(_test(alert) for alert in (None, *FAULTS)), _after_a_fail_over(), _after_a_group_is_deleted()]
    every += [_overloaded(), _paused_at_a_failure()]
    tests.write_text(json.dumps({"rule_files": [str(ALERTS)], "evaluation_interval": "1m", "tests": every}))
    done = subprocess.run(["promtool", "test", "rules", tests], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout[-5000:] + done.stderr[-5000:]
