"""`millpond export` and `millpond apply`, on a secured broker that each test leaves empty."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from dataclasses import dataclass

import pytest

import millpond.sync
from millpond.admin.queues import new_webhook_secret
from millpond.testing import LocalCluster
from tests.support.cli import Cli
from tests.support.provider import Provider
from tests.support.recipes import recipe

EXAMPLE = recipe("definitions.md", "queue_defaults:")
WITH_WEBHOOK = recipe("definitions.md", "webhook_secret:")
EMPTY = "{topics: {}, queue_defaults: {}, issuers: {}, members: {}, rules: {}, quotas: {}}"
ALL = ("--prune", "--delete")


@dataclass(frozen=True)
class Setup:
    cli: Cli
    client: millpond.sync.Client

    def apply(self, text: str, *flags: str, status: int = 0) -> str:
        done = self.cli.run("apply", "-", *flags, stdin=text.encode(), status=status)
        return (done.stdout + done.stderr).decode()

    def export(self, *flags: str) -> str:
        return self.cli.run("export", *flags).stdout.decode()


@pytest.fixture(scope="module")
def secured() -> Iterator[LocalCluster]:
    with LocalCluster(config={"security.required": True, "limits.partitions_max": 200}) as running:
        yield running


@pytest.fixture
def it(secured: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[Setup]:
    monkeypatch.setenv("MILLPOND_TOKEN", secured.admin_token or "")
    with millpond.sync.connect(secured.bootstrap) as client:
        setup = Setup(Cli(secured.bootstrap), client)
        yield setup
        setup.apply(EMPTY, *ALL)


def test_an_export_rebuilds_the_cluster_and_applying_twice_changes_nothing(it: Setup) -> None:
    admin = it.client.admin
    assert "create topic orders" in it.apply(EXAMPLE, "--dry-run", status=3)
    assert admin.list_topics() == []
    it.apply(EXAMPLE)
    assert it.apply(EXAMPLE, *ALL) == "nothing to change\n"
    assert admin.describe_topic("orders").config["retention_ms"] == str(30 * 86_400_000)
    assert admin.describe_topic("emails.dlq").config["retention_ms"] == str(90 * 86_400_000)
    assert admin.list_queues("emails")[0].settings.retries == (5, 60, 3600)
    admin.create_topic("mail-out", config={"note.by": "Müller: no", "retention_bytes": 1 << 30})
    admin.alter_queue(
        "mail-out", "unordered", order=None, fair="key", rate=0.5, retries=[], dead_letter=False
    )
    admin.alter_queue("mail-out", "usual")
    admin.set_queue_defaults("mail-plain*", order="none")
    admin.alter_topic("orders", partitions=7)
    admin.add_rule("*", "read", "mqtt:news/{name}/#")
    admin.add_rule("role:support", "view", "topic:*")
    exported, as_json = it.export(), it.export("-o", "json")
    it.apply(EMPTY, *ALL)
    assert admin.list_topics() == admin.list_rules() == []
    it.apply(exported)
    assert it.export() == exported
    assert it.apply(as_json, "--dry-run", *ALL) == "nothing to change\n"
    windows = exported.replace("\n", "\r\n").encode("utf-16")
    assert it.cli.run("apply", "-", *ALL, stdin=windows).stdout == b"nothing to change\n"


def test_what_the_file_lacks_goes_only_when_asked_for(it: Setup) -> None:
    it.apply(EXAMPLE)
    before, admin = it.export(), it.client.admin
    assert "keep topic orders" in it.apply(EMPTY)
    assert it.apply("x-nothing: 1", *ALL) == "nothing to change\n"
    assert it.export() == before
    it.apply(EMPTY, "--prune")
    assert (admin.list_rules(), admin.list_members(), admin.queue_defaults()) == ([], {}, {})
    it.apply("topics: {emails: {}, orders: {}}", "--delete")
    assert admin.list_queues() == []
    assert admin.describe_topic("orders").config["note.owner"] == "billing"


def test_no_retention_is_lowered_unless_asked_for(it: Setup) -> None:
    it.apply(EXAMPLE)
    it.client.admin.create_topic("long", partitions=1, config={"retention_ms": -1})
    before = it.export()
    text = """topics:
      new: {partitions: 1}
      long: {}
      orders: {config: {retention_ms: 29d, retention_bytes: 1TB, cleanup_policy: both}}
      emails:
        dead_letters: {retention_ms: default}
        queues: {mailers: {ttl: 1h, dead_letter: false}}
    """
    told = it.apply(text, "--prune", status=1)
    assert re.findall(r":(\d): .*: (\w+) would remove data sooner", told) == [
        ("3", "retention_ms"),
        *(("4", key) for key in ("retention_ms", "retention_bytes", "cleanup_policy")),
        ("6", "retention_ms"),
        *(("7", key) for key in ("ttl", "dead_letter")),
    ]
    it.apply(text, "--prune", "--dry-run", status=3)
    assert it.export() == before
    it.apply(text, "--prune", "--lower-retention")
    it.apply(text, "--prune", "--dry-run")


def test_nor_is_that_of_a_priority_which_keeps_more_than_its_topic(it: Setup) -> None:
    it.client.admin.create_topic("mail", partitions=1)
    with it.client.producer() as producer:
        producer.send("mail", b"later", priority="low")
    it.client.admin.alter_topic("mail.low", config={"retention_ms": -1})
    text = "topics: {mail: {config: {retention_ms: 30d}}}"
    assert "retention_ms of mail.low would remove data sooner" in it.apply(text, status=1)
    assert it.client.admin.describe_topic("mail.low").config["retention_ms"] == "-1"
    it.apply(text, "--lower-retention")


def test_all_that_brokers_would_refuse_is_named_before_anything_changes(it: Setup) -> None:
    it.apply(EXAMPLE)
    before = it.export()
    lines = [
        ("topics:", ""),
        ("  fine: {}", ""),
        ("  orders: {partitions: 2}", "cannot get fewer"),
        ("  emails: {config: {cleanup_policy: compact}}", "has the work queue"),
        ("  wide: {replicas: 2}", "not enough brokers"),
        ("  index: {config: {key_index: true}}", "needs cleanup_policy"),
        ("  both: {queues: {g: {order: strict, fair: key}}}", "only keys can take turns"),
        ("  hook: {queues: {g: {webhook: 'https://x.example'}}}", "needs `webhook_secret"),
        ("  tasks.shop.state: {}", "managed by the app shop"),
        ("  emails.dlq: {}", "use `dead_letters:`"),
        ("members: {'tenant:other': [acme-shop]}", "belongs to tenant:acme"),
        ("rules: {acme-shop: [read topic:orders]}", "reaches only names like"),
    ]
    told = it.apply("\n".join(line for line, _ in lines), status=1)
    for number, (_, says) in enumerate(lines, 1):
        assert not says or re.search(rf"^<stdin>:{number}: .*{says}", told, re.MULTILINE), told
    assert "10 mistakes; nothing was changed" in told
    assert it.export() == before


def test_a_step_that_a_broker_refuses_is_named_and_the_rest_follows_later(it: Setup) -> None:
    told = it.apply("topics:\n  a: {}\n  b: {partitions: 500}", status=1)
    assert re.search(r"<stdin>:3: topics > b: .*limits.partitions_max.*\n.*stopped after 1 change", told)
    assert it.apply("topics:\n  a: {}\n  b: {}").endswith("1 change made\n")


def test_what_apps_and_gateways_manage_is_neither_exported_nor_deleted(it: Setup) -> None:
    admin, empty = it.client.admin, it.export()
    names = ["jobs", "kafka.groups", "site.queue-mail", "site.results", "tasks.shop.queue-default"]
    names += ["gone.tasks.shop.state", "gone.celery.results", "gone.mqtt.retained"]  # of a former tenant
    for name in names:
        admin.create_topic(name, partitions=1)
    admin.alter_queue("site.queue-mail", "site")
    admin.create_topic("mqtt.queues", partitions=1, config={"cleanup_policy": "compact"})
    it.cli.run("produce", "mqtt.queues", "--key", "+jobs", stdin=b"{}\n")
    try:
        assert it.export() == empty
        assert it.apply(EMPTY, *ALL) == "nothing to change\n"
    finally:
        for name in (*names, "mqtt.queues"):
            admin.delete_topic(name)


def test_a_table_of_results_is_celerys_if_it_has_celerys_keys(it: Setup) -> None:
    keys = {"site.results": "celery-task-meta-17", "exam.results": "anna"}
    for name, key in keys.items():
        it.client.admin.create_topic(name, config={"cleanup_policy": "compact", "key_index": "true"})
        it.cli.run("produce", name, "--key", key, stdin=b"{}\n")
    try:
        assert [name for name in keys if name in it.export()] == ["exam.results"]
        it.apply(EMPTY, *ALL)
        assert [topic.name for topic in it.client.admin.list_topics()] == ["site.results"]
    finally:
        it.client.admin.delete_topic("site.results")


def test_groups_of_mqtt_workers_are_not_deleted(it: Setup) -> None:
    admin = it.client.admin
    it.apply(text := "topics:\n  jobs: {}")
    admin.create_topic("mqtt.queues", partitions=1, config={"cleanup_policy": "compact"})
    it.cli.run("produce", "mqtt.queues", "--key", "+jobs resizer", stdin=b"{}\n")
    try:
        for group in ("resizer", "mqtt", "other"):
            admin.alter_queue("jobs", group)
        it.apply(text, *ALL)
        assert sorted(each.group for each in admin.list_queues("jobs")) == ["mqtt", "resizer"]
    finally:
        admin.delete_topic("mqtt.queues")


def test_a_paused_queue_stays_paused(it: Setup) -> None:
    it.apply(EXAMPLE)
    it.client.admin.pause_queue("emails", "mailers")
    it.apply(EXAMPLE.replace("100000", "5"), *ALL)
    settings = it.client.admin.list_queues("emails")[0].settings
    assert (settings.paused, settings.depth) == (True, 5)


def test_webhooks_come_from_the_environment_and_are_never_shown(
    it: Setup, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert "set the environment variable WEBHOOK_EMAILS_MAILERS" in it.apply(WITH_WEBHOOK, status=1)
    url, secret = "https://hooks.invalid/private", new_webhook_secret()
    with monkeypatch.context() as patch:
        patch.setenv("WEBHOOK_EMAILS_MAILERS", url)
        patch.setenv("WEBHOOK_SECRET_EMAILS_MAILERS", secret)
        told = it.apply(WITH_WEBHOOK, "-o", "json")
    assert [json.loads(line)["kind"] for line in told.splitlines()] == ["topic", "queue"]
    exported = it.export()
    assert WITH_WEBHOOK.partition("emails:\n")[2] in exported
    assert not [each for each in (url, secret) if each in told + exported]
    assert it.apply(exported, *ALL) == "nothing to change\n"
    assert it.client.admin.list_queues()[0].settings.webhook == url


def test_a_principal_moves_to_another_tenant_with_the_rules_of_the_file(it: Setup) -> None:
    text = "members: {'tenant:%s': [anna]}\nrules: {anna: ['read topic:*']}"
    it.apply(text % "one")
    it.apply(text % "two", "--prune")
    assert it.apply(text % "two", "--prune") == "nothing to change\n"


def test_a_principal_that_leaves_its_tenant_does_not_gain_everyones_topics(it: Setup) -> None:
    rest = "  role:ops: [anna]\nrules:\n  anna:\n  - read topic:*\n  - write topic:one.orders"
    it.apply(f"members:\n  tenant:one: [anna]\n{rest}")
    before = it.export()
    told = it.apply(f"members:\n{rest}", "--prune", status=1)
    assert re.findall(r":(\d): .*anna leaves tenant:one", told) == ["2", "5"]
    assert it.export() == before


def test_it_takes_an_administrator_who_cannot_lock_itself_out(
    it: Setup, monkeypatch: pytest.MonkeyPatch
) -> None:
    token = it.client.admin.create_token("deploy")
    with monkeypatch.context() as patch:
        patch.setenv("MILLPOND_TOKEN", token)
        assert "may not administer" in it.cli.refusal("export")
        it.client.admin.add_rule("deploy", "administer", "cluster")
        assert "would lose the right" in it.apply(EMPTY, "--prune", status=1)
        it.apply("members: {'role:ops': [deploy]}\nrules: {'role:ops': [administer cluster]}", "--prune")
    assert [rule.subject for rule in it.client.admin.list_rules()] == ["role:ops"]


@pytest.fixture
def provider() -> Iterator[Provider]:
    with Provider() as started:
        yield started


def issuers_of(provider: Provider) -> str:
    return f"issuers:\n  corp:\n    url: {provider.url}\n    audience: millpond\n    groups_claim: groups\n"


def test_issuers_are_exported_changed_and_pruned(it: Setup, provider: Provider) -> None:
    text = issuers_of(provider)
    assert "issuers" not in it.export()
    assert "create issuer corp" in it.apply(text)
    assert text in it.export()
    assert it.apply(it.export("-o", "json"), *ALL) == "nothing to change\n"
    assert "name_claim: default -> email" in it.apply(f"{text}    name_claim: email")
    assert [issuer.name_claim for issuer in it.client.admin.list_issuers()] == ["email"]
    assert it.apply("rules: {}", *ALL) == "nothing to change\n"
    assert "keep issuer corp" in it.apply("issuers: {}")
    renamed = text.replace("corp", "firm")
    assert "nothing was changed" in it.apply(renamed, status=1)
    it.apply(renamed, "--prune")
    assert [issuer.name for issuer in it.client.admin.list_issuers()] == ["firm"]


def test_only_a_new_or_changed_issuer_needs_its_provider(it: Setup, provider: Provider) -> None:
    text = issuers_of(provider)
    it.apply(text)
    provider.is_down = True
    assert it.apply(text) == "nothing to change\n"
    assert ":2: issuers > corp: " in it.apply(text.replace("millpond", "other"), status=1)
    assert text in it.export()


def test_an_administrator_by_a_group_cannot_lock_itself_out(
    it: Setup, provider: Provider, monkeypatch: pytest.MonkeyPatch
) -> None:
    text = issuers_of(provider)
    it.apply(text + "rules: {'corp:group:ops': [administer cluster]}")
    with monkeypatch.context() as patch:
        patch.setenv("MILLPOND_TOKEN", provider.token(groups=["ops"]))
        for rules in ("rules: {}", "rules: {'*': [administer cluster]}"):
            assert "would lose the right" in it.apply(rules, "--prune", status=1)
        for issuers in ("issuers: {}", text.replace(": groups", ": teams")):
            assert "has signed in with corp" in it.apply(issuers, "--prune", status=1)
        by_role = "members: {'role:ops': ['corp:group:ops']}\nrules: {'role:ops': [administer cluster]}"
        it.apply(text + by_role, "--prune")
    assert [rule.subject for rule in it.client.admin.list_rules()] == ["role:ops"]


def test_a_topic_with_keys_grows_to_another_count_than_a_multiple_only_with_reorder_keys(it: Setup) -> None:
    it.apply("topics: {orders: {partitions: 1}}")
    with it.client.producer() as producer:
        producer.send("orders", b"created", key=b"order-1")
    assert "--reorder-keys" not in it.apply("topics: {orders: {partitions: 2}}")
    assert "--reorder-keys" in it.apply("topics: {orders: {partitions: 3}}", "--dry-run", status=3)
    it.apply("topics: {orders: {partitions: 3}}", status=1)
    it.cli.refusal("topic", "alter", "orders", "--partitions", "3")
    assert len(it.client.admin.describe_topic("orders").partitions) == 2
    it.apply("topics: {orders: {partitions: 3}}", "--reorder-keys")
    it.cli.text("topic", "alter", "orders", "--partitions", "4", "--reorder-keys")
    assert len(it.client.admin.describe_topic("orders").partitions) == 4


def test_a_principal_that_may_only_write_has_its_declaration_compared(it: Setup) -> None:
    it.apply("{topics: {orders: {config: {keys_max: 1}}}, rules: {shop: ['write topic:orders']}}")
    it.apply("topics: {orders: {config: {keys_max: 2}}}")
    token = it.client.admin.create_token("shop")
    with millpond.sync.connect(it.cli.bootstrap, token=token) as shop:
        shop.admin.create_topic("orders", config={"keys_max": 1}, exist_ok=True)
        with pytest.raises(millpond.errors.InvalidConfig):
            shop.admin.create_topic("orders", config={"keys_max": 3}, exist_ok=True)
