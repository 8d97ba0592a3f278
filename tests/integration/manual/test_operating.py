"""The recipes of `docs/operate` that need only a cluster, run from the pages' text, and their effects.

Only names of places are replaced: the reader's hosts, folders, and words in capitals.
"""

from __future__ import annotations

import json
import re
import shlex
import subprocess
import sys
import urllib.request
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import pytest

import millpond.sync
from millpond import embedded
from millpond._local.ports import free_ports
from millpond.errors import Forbidden, MillpondError
from millpond.testing import LocalCluster
from tests.integration.backup.object_store import bucket_served
from tests.integration.manual.quickstart import run
from tests.support.cli import COMMAND
from tests.support.recipes import recipe
from tests.support.waiting import WAIT_SECONDS, block_until

SHOP = """\
# shop.py
from pathlib import Path
from millpond.tasks import App

app = App("shop")

@app.task(retries=0)
def mail() -> None:
    if not Path("fixed").exists():
        raise OSError("connection refused")
"""


@dataclass(frozen=True)
class Operator:
    """Someone with a shell, who is the administrator of a cluster."""

    cluster: LocalCluster
    directory: Path
    client: millpond.sync.Client

    def follow(self, script: str, places: Mapping[str, object] | None = None) -> str:
        """Run commands, which have to succeed, and return their output."""
        for place, ours in (places or {}).items():
            assert place in script, place
            script = re.sub(rf"(?<!\w){re.escape(place)}(?!\w)", str(ours), script)
        token = self.cluster.admin_token
        sign_in = "" if token is None else f"export MILLPOND_TOKEN={token}\n"
        return run(self.cluster, self.directory, ExitStack(), ("sh", sign_in + script, None))

    def send(self, topic: str, *values: bytes) -> None:
        """Send each value in a batch of its own."""
        with self.client.producer() as producer:
            for value in values:
                producer.send(topic, value)

    def topic(self, name: str, *values: bytes) -> None:
        self.client.admin.create_topic(name, partitions=1)
        self.send(name, *values)

    def values(self, topic: str) -> list[bytes]:
        return values_of(self.client, topic)

    def settings(self, topic: str) -> dict[str, str]:
        return {key: str(value) for key, value in self.client.admin.describe_topic(topic).config.items()}


def values_of(client: millpond.sync.Client, topic: str, group: str | None = None) -> list[bytes]:
    with client.consumer(topic, group=group, stop="end") as consumer:
        return [record.value for record in consumer]


@pytest.fixture
def start(tmp_path: Path) -> Iterator:
    """Starts a cluster with the options of LocalCluster, and returns its operator."""
    with ExitStack() as stack:

        def operator(*, is_secured: bool = False, **options) -> Operator:
            config = {"security.required": True} if is_secured else {}
            cluster = stack.enter_context(LocalCluster(config=config, **options))
            return Operator(cluster, tmp_path, stack.enter_context(cluster.sync_client(timeout=60.0)))

        yield operator


def test_rules_give_programs_and_viewers_what_the_page_says(start, tmp_path: Path) -> None:
    operator = start(is_secured=True)
    operator.topic("orders")
    operator.follow(recipe("rights.md", "token create shop"))
    with operator.cluster.sync_client(token=(tmp_path / "shop.token").read_text().strip()) as shop:
        with shop.producer() as producer:
            producer.send("orders", b"first")
        with pytest.raises(Forbidden):
            values_of(shop, "orders")
    with operator.cluster.sync_client(token=(tmp_path / "billing.token").read_text().strip()) as billing:
        assert values_of(billing, "orders", "billing") == [b"first"]
    assert "group:billing" in operator.follow(recipe("rights.md", "acl test"))

    for script in (recipe("rights.md", "add-viewer"), recipe("console.md", "add-viewer")):
        (token,) = re.findall(r"mpt_\S+", operator.follow(script))
        with operator.cluster.sync_client(token=token) as viewer:
            assert values_of(viewer, "orders") == [b"first"]
            with pytest.raises(Forbidden):
                viewer.admin.delete_topic("orders")

    def is_allowed(question: str) -> bool:
        return operator.follow(f"millpond acl test {question} >/dev/null && echo yes || true") == "yes\n"

    for script, question in (
        (recipe("rights.md", "role:support"), "carol read topic:orders-eu"),
        (recipe("rights.md", "orders.dlq"), "billing write topic:orders.dlq"),
        (recipe("rights.md", "acl add '*'"), "anyone administer group:any"),
    ):
        assert not is_allowed(question)
        operator.follow(script)
        assert is_allowed(question)


def test_a_tenant_has_names_and_quotas_of_its_own(start) -> None:
    operator = start(is_secured=True)
    operator.follow(recipe("tenants.md", "add-member tenant:acme"))
    token = operator.follow("millpond token create acme-shop").strip()
    with operator.cluster.sync_client(token=token) as member:
        member.admin.create_topic("orders", partitions=1)
    assert [topic.name for topic in operator.client.admin.list_topics()] == ["acme.orders"]
    described = operator.follow(recipe("tenants.md", "quota set"))
    assert re.search(r"tenant:acme.*topics.*50", described)
    assert re.search(r"shop.*write_rate", described)


def test_an_exported_file_is_applied_and_a_mistake_in_it_is_named(start, tmp_path: Path) -> None:
    operator = start()
    operator.topic("orders")
    export, *apply = recipe("definitions.md", "millpond export").splitlines()
    operator.follow("\n".join([export, *apply]))
    operator.client.admin.delete_topic("orders")
    operator.follow(apply[-1])
    assert operator.values("orders") == []

    misspelt = recipe("definitions.md", "queue_defaults:").replace("retention_ms", "retension_ms", 1)
    (tmp_path / "cluster.yaml").write_text(misspelt)
    assert operator.follow(f"{apply[-1]} 2>&1 || true") == recipe("definitions.md", "did you mean")


def test_backups_bring_back_a_cluster_a_topic_and_rights(start, tmp_path: Path) -> None:
    places = {"/mnt/backups": tmp_path / "backups"}
    old = start(is_secured=True)
    old.topic("orders", b"first", b"second")
    token = old.follow("millpond token create shop && millpond acl add shop view topic:orders >&2").strip()
    old.follow(recipe("backup.md", "/mnt/backups --keep"), places)
    old.follow(recipe("backup.md", "restore /mnt/backups --dry-run"), places)

    new = start(is_secured=True)
    new.follow(recipe("restore.md", "restore /mnt/backups\n"), places)
    with new.cluster.sync_client(token=token) as shop:
        assert values_of(shop, "orders") == [b"first", b"second"]

    old.client.admin.delete_topic("orders")
    old.follow(recipe("restore.md", "--topic orders"), places)
    assert old.values("orders") == old.values("orders-yesterday") == [b"first", b"second"]

    old.follow("millpond acl remove shop view topic:orders")
    old.follow(recipe("restore.md", "--rights"), places)
    old.follow("millpond acl test shop view topic:orders")


def test_backups_repeat_until_they_are_stopped(start, tmp_path: Path) -> None:
    operator = start()
    operator.topic("orders", b"first")
    repeating = recipe("backup.md", "--every").strip()
    # The command's first line says that its first snapshot is written.
    script = f"mkfifo said\n{repeating} > said &\nhead -1 said\nkill $!\nwait $! || true"
    assert "saved 1 topic" in operator.follow(script, {"/mnt/backups": tmp_path / "backups"})


def test_a_backup_goes_to_an_object_store(start) -> None:
    operator = start()
    operator.topic("orders", b"first")
    with bucket_served() as bucket:
        operator.follow(recipe("backup.md", "s3://"), {"s3://bucket": bucket})
        operator.follow(f"millpond restore {bucket}/path --topic orders --as copy")
    assert operator.values("copy") == [b"first"]


def test_a_cluster_gets_voters_loses_a_broker_and_balances_itself(start) -> None:
    operator = start(brokers=5, voters=3)
    admin = operator.client.admin
    operator.follow("millpond topic create orders --partitions 1 --replicas 3")
    operator.send("orders", b"first")
    assert "orders" in operator.follow(recipe("monitoring.md", "cluster brokers"))
    assert "broker_joined" in operator.follow(recipe("monitoring.md", "cluster events"))
    assert "BATCHES/S" in operator.follow(recipe("monitoring.md", "cluster clients"))

    operator.follow(recipe("scaling.md", "add-voter 5"))
    assert [broker.voter for broker in admin.brokers()] == [True] * 5

    *while_it_runs, forget = recipe("scaling.md", "--without 2").splitlines()
    operator.follow("\n".join(while_it_runs))
    operator.cluster.stop(1)
    operator.follow(forget)
    assert [broker.id for broker in admin.brokers()] == [1, 3, 4, 5]

    def loads() -> list[int]:
        held = [it for each in admin.describe_topic("uneven").partitions for it in each.replicas]
        return [held.count(broker) for broker in (1, 3, 4, 5)]

    admin.create_topic("uneven", partitions=8, replicas=1)
    admin.reassign("uneven", {partition: [1] for partition in range(8)}, wait=True)
    operator.follow(recipe("scaling.md", "--throttle 20"))
    assert min(loads()) > 0
    assert operator.values("orders") == [b"first"]

    assert not admin.balance().on
    operator.follow(recipe("scaling.md", "balance on"))
    assert admin.balance().on


def test_the_replication_factor_of_one_topic_and_then_of_all_is_raised(start) -> None:
    operator = start(brokers=3)
    admin = operator.client.admin
    for name in "clicks", "orders":
        admin.create_topic(name, partitions=1, replicas=1)
    for command, counts in zip(
        recipe("scaling.md", "topic alter").splitlines(), ([1, 3], [3, 3]), strict=True
    ):
        operator.follow(command)
        assert [len(topic.partitions[0].isr) for topic in admin.list_topics()] == counts


def test_the_unfinished_messages_of_an_embedded_queue_move_to_a_cluster(start, tmp_path: Path) -> None:
    operator = start()
    operator.topic("mail")
    with embedded.open(tmp_path / "mail") as queue:
        queue.produce(b"ada", b"done")
        with queue.worker("mailer") as worker:
            worker.poll(timeout=WAIT_SECONDS)[0].ack().result()
        queue.produce(b"ada", b"plain", headers={"tenant": b"acme"})
        queue.produce(None, b"urgent", priority="high")
    for _ in range(2):
        run(operator.cluster, tmp_path, ExitStack(), ("python", recipe("scaling.md", "embedded.open"), None))
    with operator.client.consumer("mail", stop="end") as consumer:
        moved = sorted((record.value, record.key, record.headers.get("tenant")) for record in consumer)
    assert moved == [(b"plain", b"ada", b"acme"), (b"urgent", None, None)]


def test_failed_jobs_are_found_and_retried_and_a_customer_is_erased(start, tmp_path: Path) -> None:
    operator = start()
    with ExitStack() as worker:
        run(operator.cluster, tmp_path, worker, ("python", SHOP, None))
        run(operator.cluster, tmp_path, worker, ("sh", "millpond tasks run shop:app", None))
        job = operator.follow("python -c 'import shop; print(shop.mail.enqueue().id)'").strip()
        listing, retry = recipe("runbook.md", "tasks retry").splitlines()
        block_until(lambda: job in operator.follow(listing))
        (tmp_path / "fixed").touch()
        operator.follow(retry)
        assert job in operator.follow(listing), "it has only counted"
        operator.follow(retry.replace("--dry-run", ""))
        block_until(lambda: job in operator.follow("millpond tasks list shop --state done"))

    operator.topic("events")
    with operator.client.producer() as producer:
        producer.send_many("events", [b"hers", b"his"], keys=[b"ann", b"bob"])
    operator.follow(recipe("personal-data.md", "topic erase"))
    assert operator.values("events") == [b"his"]


def test_the_runbook_trims_a_topic_and_changes_its_limits(start) -> None:
    operator = start()
    operator.topic("orders")
    with operator.client.producer() as producer:
        producer.send("orders", b"old", timestamp=1000)
    operator.send("orders", b"new")
    assert "healthy:" in operator.follow(recipe("runbook.md", "cluster status"), {"TOPIC": "orders"})
    operator.follow(recipe("disks.md", "topic trim"), {"TOPIC": "orders", "N": 10**9})
    operator.follow(recipe("runbook.md", "idempotency_keys_max"), {"TOPIC": "orders"})
    assert operator.values("orders") == [b"new"]
    settings = operator.settings("orders")
    assert (settings["retention_bytes"], settings["idempotency_keys_max"]) == (str(10**9), "2000000")


def test_the_runbook_elects_a_stale_replica_and_sends_again_what_was_set_aside(start) -> None:
    operator = start(brokers=3, voters=1)
    cluster, admin = operator.cluster, operator.client.admin

    def partition():
        (described,) = [topic for topic in admin.list_topics() if topic.name == "orders"]
        return described.partitions[0]

    admin.create_topic("orders", partitions=1, replicas=2, min_insync=1)
    admin.reassign("orders", {0: [2, 3]}, wait=True)
    block_until(lambda: sorted(partition().replicas) == sorted(partition().isr) == [2, 3])
    operator.send("orders", b"on both")
    cluster.stop(2)
    operator.send("orders", b"only on broker 2")
    cluster.kill(1)
    block_until(lambda: partition().leader is None)
    cluster.restart(2)
    waited = operator.follow("millpond cluster wait --up-to 0 2>&1 || echo status $?")
    assert re.search(r"not healthy after 0 s: .*\nstatus 1", waited)

    said = operator.follow("exec 2>&1\n" + recipe("data-loss.md", "--unclean"), {"NAME": "orders", "P": 0})
    assert said.startswith("warning:")
    assert operator.values("orders") == [b"on both"]
    cluster.restart(1)
    block_until(lambda: len(partition().isr) == 2)
    (file,) = (cluster.data_dir / "broker-2/data/set-aside").iterdir()
    operator.follow(recipe("data-loss.md", "--input json"), {"TOPIC": "orders", "P": 0, "FILE": file})
    assert operator.values("orders") == [b"on both", b"only on broker 2"]
    file.unlink()
    operator.follow("millpond cluster wait --brokers 3")
    assert "3 of 4 brokers" in operator.follow("millpond cluster wait --brokers 4 --up-to 0 2>&1 || true")


def test_the_runbook_gives_up_a_damaged_batch_and_keeps_the_others(start) -> None:
    operator = start()
    operator.topic("orders", b"first", b"second", b"third")
    operator.cluster.stop(0)
    (segment,) = operator.cluster.data_dir.glob("broker-1/data/partitions/orders-0-*/*.log")
    segment.write_bytes(segment.read_bytes().replace(b"second", b"sekond"))
    operator.cluster.restart(0)
    with operator.cluster.sync_client(timeout=1.0) as reader, pytest.raises(MillpondError):
        values_of(reader, "orders")
    operator.follow(recipe("disks.md", "give-up"), {"TOPIC": "orders", "P": 0})
    assert operator.values("orders") == [b"first", b"third"]


def test_a_load_test_reports_its_verdict(start) -> None:
    script = recipe("sizing.md", "bench load").strip()
    # One second, and a limit that any machine meets.
    assert "p99" in start().follow(f"{script} --seconds 1 --p99-ms 60000 --rate 200")


def get(url: str) -> bytes:
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=WAIT_SECONDS) as it:
        return it.read()


def started(stack: ExitStack, words: list[str]) -> dict[str, str]:
    """Start a broker or a gateway for the time of the stack, and return its addresses."""
    process = stack.enter_context(subprocess.Popen([*COMMAND, *words], stdout=subprocess.PIPE))
    stack.callback(process.terminate)
    return json.loads(process.stdout.readline())


def test_a_gateway_serves_the_console(start) -> None:
    script = recipe("console.md", "millpond gateway").replace("b1:7070", start().cluster.bootstrap)
    with ExitStack() as stack:
        ready = started(stack, [*shlex.split(script)[1:], "--http", "127.0.0.1:0", "-o", "json"])
        assert b"/static/main.js" in get(f"http://{ready['http']}/")
        assert json.loads(get(f"http://{ready['http']}/v1/attention"))


def test_a_broker_takes_the_sections_for_metrics_and_for_optional_tls(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "millpond", "cert", "--broker", "b1"]
    subprocess.run(command, cwd=tmp_path, check=True, timeout=WAIT_SECONDS)
    (authority,) = tmp_path.rglob("ca.crt")
    (port,) = free_ports(1)
    (tmp_path / "broker.toml").write_text(
        f'[broker]\nid = 1\ndata_dir = "{tmp_path}/data"\nlisten = "127.0.0.1:0"\n'
        + recipe("monitoring.md", "[http]").replace("b1:7072", f"127.0.0.1:{port}")
        + recipe("security.md", "[tls]").replace("/etc/millpond", str(authority.parent))
    )
    with ExitStack() as stack:
        ready = started(stack, ["broker", "--config", str(tmp_path / "broker.toml")])
        assert b"millpond_" in get(f"http://127.0.0.1:{port}/metrics")
        for options in ({}, {"ca": str(authority)}):
            with millpond.sync.connect(ready["client"], **options) as client:
                assert len(client.admin.brokers()) == 1
