"""A queue's settings mean the same through the SDK, the command line, HTTP and MQTT."""

from __future__ import annotations

import json

import pytest

from millpond._core.admin.queue_settings import QUEUE_SETTINGS, QueueChanges, QueueSettings
from millpond.admin.queues import new_webhook_secret
from millpond.errors import InvalidConfig
from millpond_broker.core.queues import settings as in_broker
from tests.contract.differences import expected
from tests.support.cli import Cli, run_command
from tests.support.gateway import running
from tests.support.mqtt_client import MqttClient

SAMPLES = {
    "retries": (1.5, 60.0),
    "give_up_after": 600.0,
    "rate": 2.5,
    "lease": 45.0,
    "ttl": 3600.0,
    "depth": 7,
    "order": "none",
    "depth_per_key": None,
    "on_dead": "skip",
    "fair": "header:tenant",
    "filter": "header:type = order",
    "dead_letter": False,
    "webhook": "http://127.0.0.1:1/dead",
    "webhook_secret": new_webhook_secret(),
}


class BySdk:
    """One queue. `create` and `change` return whether they were accepted."""

    interface = "SDK"

    def __init__(self, admin, bootstrap, gateway, name):
        self.admin, self.bootstrap, self.gateway, self.name = admin, bootstrap, gateway, name

    @property
    def settings(self):
        (found,) = self.admin.list_queues(self.name)
        return found.settings

    def create(self, **settings):
        self.admin.create_topic(self.name, partitions=1)
        return self.change(**settings)

    def change(self, **settings):
        try:
            return bool(self.admin.alter_queue(self.name, self.name, **settings))
        except (InvalidConfig, TypeError):
            return False


class ByCommand(BySdk):
    interface = "command line"

    def change(self, **settings):
        words = ["queue", "alter", self.name, "--group", self.name]
        for name, value in settings.items():
            flag = name.replace("_", "-")
            match value:
                case None:
                    words.append(f"--unset={flag}")
                case bool():
                    words.append(f"--{flag}" if value else f"--no-{flag}")
                case tuple():
                    words.append(f"--{flag}={','.join(map(str, value))}")
                case _:
                    words.append(f"--{flag}={value}{'x' * (name == 'retries')}")
        done = run_command(words, Cli(self.bootstrap).environment)
        assert b"Traceback" not in done.stderr
        return done.returncode == 0


class ByHttp(BySdk):
    interface = "HTTP"

    def change(self, **settings):
        answer = self.gateway.call("POST", "/v1/queues", {"topic": self.name, "group": self.name, **settings})
        assert answer.status in (201, 400)
        if answer.status == 201:
            assert answer.json == {"topic": self.name, "group": self.name, **self.settings.as_dict()}
        return answer.status == 201


class ByMqtt(BySdk):
    interface = "MQTT"

    def create(self, **settings):
        with MqttClient(self.gateway.ready["mqtt"]) as device:
            wanted = json.dumps({"name": self.name, "partitions": 1, **settings}).encode()
            if device.publish("$admin/queue/create", wanted).is_failure:
                return False
            assert not device.subscribe(f"$share/{self.name}/$queue/{self.name}", qos=1)[0].is_failure
        return True

    def change(self, **settings):
        with MqttClient(self.gateway.ready["mqtt"]) as device:
            return not device.publish(
                f"$admin/queue/{self.name}/config", json.dumps(settings).encode()
            ).is_failure


@pytest.fixture(scope="module")
def servers(millpond_cluster):
    bootstrap = millpond_cluster.bootstrap
    with millpond_cluster.sync_client() as client, running(bootstrap, "--mqtt", "127.0.0.1:0") as gateway:
        yield client.admin, bootstrap, gateway


@pytest.fixture(params=[BySdk, ByCommand, ByHttp, ByMqtt])
def queue(request, servers, millpond_topic):
    made = request.param(*servers, "s" + millpond_topic[-12:])
    yield made
    made.admin.set_queue_defaults(made.name)


def verdict(is_accepted):
    return "accepted" if is_accepted else "rejected"


def test_the_declaration_its_types_and_the_broker_have_the_same_settings():
    assert QUEUE_SETTINGS.keys() == SAMPLES.keys() == QueueChanges.__annotations__.keys()
    assert QUEUE_SETTINGS.keys() == in_broker._SETTINGS.keys() - {"paused", "seen", "since", "abandoned"}
    assert QUEUE_SETTINGS.keys() - {*in_broker.SECRETS} == QueueSettings.__annotations__.keys() - {
        "paused",
        "paused_keys",
    }


def test_each_setting_is_set_changed_and_reset(queue):
    shown = {name: value for name, value in SAMPLES.items() if name not in in_broker.SECRETS}
    assert queue.create(**SAMPLES)
    assert queue.settings == QueueSettings(**shown)
    others = {"retries": (), "lease": 9.0, "order": "key", "dead_letter": True, "fair": None}
    assert queue.change(**others)
    assert queue.settings == QueueSettings(**shown | others)
    assert queue.change(**dict.fromkeys(SAMPLES.keys() - others.keys()))
    assert queue.settings == QueueSettings(**others)


def test_a_new_queue_has_the_defaults_of_its_topic_except_where_one_was_chosen(queue):
    defaults = {"lease": 600.0, "rate": 5.0, "retries": (7.0,), "ttl": 99.0, "fair": "key", "depth": 5}
    queue.admin.set_queue_defaults(queue.name, **defaults)
    assert queue.create(depth=100_000, ttl=None)
    assert queue.settings == QueueSettings(**defaults | {"depth": 100_000, "ttl": None})


def test_a_change_undoes_one_that_came_through_another_interface(queue):
    assert queue.create(lease=30)
    queue.admin.alter_queue(queue.name, queue.name, rate=5, lease=60)
    assert queue.change(rate=None, lease=30)
    assert (queue.settings.rate, queue.settings.lease) == (None, 30)


def test_order_and_fair_turns_are_judged_by_what_is_in_effect(queue):
    assert queue.create(rate=1)
    queue.admin.alter_queue(queue.name, queue.name, order="none")
    assert queue.change(fair="header:tenant")
    assert not queue.change(order="key")
    queue.admin.alter_queue(queue.name, queue.name, fair=None)
    assert queue.change(order="key")
    assert (queue.settings.order, queue.settings.fair) == ("key", None)
    assert queue.change(fair="key")
    assert (queue.settings.order, queue.settings.fair) == ("key", "key")


@pytest.mark.parametrize("queue", [ByMqtt], indirect=True)
def test_a_queue_that_was_accepted_with_an_order_takes_workers_despite_a_default_of_fair_turns(queue):
    queue.admin.set_queue_defaults(queue.name, fair="header:tenant")
    assert queue.create(order="key")
    assert (queue.settings.order, queue.settings.fair) == ("key", None)


@pytest.mark.parametrize("queue", [BySdk], indirect=True)
@pytest.mark.parametrize(
    ("chosen", "fallbacks"),
    [
        ({"lease": 600}, {"lease": 30}),
        ({"order": "key"}, {"fair": "key"}),
        ({"fair": "key"}, {"order": "key"}),
    ],
)
@pytest.mark.parametrize("where", ["defaults", "queue", "call"])
def test_fallbacks_yield_to_whatever_somebody_has_chosen(queue, chosen, fallbacks, where):
    queue.admin.create_topic(queue.name, partitions=1)
    if where == "defaults":
        queue.admin.set_queue_defaults(queue.name, **chosen)
    elif where == "queue":
        assert queue.change(**chosen)
    assert queue.change(fallbacks=fallbacks | {"depth": 9}, **chosen if where == "call" else {})
    assert queue.settings == QueueSettings(depth=9, **chosen)


def test_a_wrong_setting_is_refused_and_changes_nothing(queue):
    assert queue.create(order="key")
    before = queue.settings
    for wrong in (
        {"lease": 0.1},
        {"depth": 0},
        {"order": "any"},
        {"fair": "header:tenant"},
        {"leese": 5},
        {"more": {}},
    ):
        assert not queue.change(rate=3, **wrong), wrong
    assert queue.settings == before


def test_on_dead_needs_an_order(queue):
    assert queue.create(order="key", on_dead="pause")
    assert not queue.change(order="none")
    assert not queue.change(on_dead="drop")
    assert (queue.settings.order, queue.settings.on_dead) == ("key", "pause")


def test_a_queue_is_not_created_with_on_dead_and_no_order(queue):
    assert not queue.create(order="none", on_dead="pause")


def test_a_queue_is_not_created_with_a_wrong_setting(queue):
    assert not queue.create(order="none", fair="tenant")


def test_the_intended_differences(queue):
    queue.admin.set_queue_defaults(queue.name, lease=120, rate=1)
    assert queue.create(retries=3)
    found = queue.settings
    assert (
        expected("the default order, depth and ttl", queue.interface)
        == f"{found.order}, {found.depth}, {found.ttl}"
    )
    assert expected("the lease, if queue defaults has none or 120", queue.interface) == f"{found.lease:g}"
    assert expected("delays for three retries", queue.interface) == ", ".join(
        f"{it:g}" for it in found.retries
    )
    assert expected("resetting the lease", queue.interface) == verdict(queue.change(lease=None))
    assert expected("a webhook without a secret", queue.interface) == verdict(
        queue.change(webhook=SAMPLES["webhook"])
    )
