"""The transport as kombu's programs use it, and its addresses."""

import socket

import pytest
from celery import Celery
from kombu import Connection, Consumer, Exchange, Producer, Queue

from millpond.celery import _options, disconnect
from millpond.celery._consumer_threads import QueueFeed
from millpond.celery.address import Address
from millpond.celery.exchanges import matches
from millpond.errors import ClusterUnavailable, Forbidden, InvalidConfig, Unauthenticated
from millpond.testing import LocalCluster
from millpond.wire.names import check_topic_name
from tests.integration.celery.project import run_as_worker
from tests.integration.celery.receiving import receive
from tests.support.leases import end_leases
from tests.support.waiting import WAIT_SECONDS, block_until


@pytest.fixture
def connection(url):
    with Connection(url, connect_timeout=WAIT_SECONDS) as made:
        yield made


@pytest.mark.everyday
def test_a_sender_follows_the_bindings_that_another_connection_has_made(connection):
    queue = Queue("rowing", Exchange("news", "topic"), routing_key="*.rowing")
    queue(connection.default_channel).declare()
    with connection.clone() as other:
        for key in ("sport.chess", "sport.rowing"):
            Producer(other).publish(key, exchange="news", routing_key=key)
    assert [each.payload for each in receive(connection, queue, 1)] == ["sport.rowing"]


def test_each_temporary_queue_gets_what_was_sent_since_it_was_bound(connection):
    exchange, producer = Exchange("all", "fanout"), Producer(connection)
    first, second = (Queue(name, exchange, exclusive=True) for name in ("first", "second"))
    producer.publish(1, exchange=exchange, declare=[first])
    producer.publish(2, exchange=exchange, declare=[second])
    assert [each.payload for each in receive(connection, first, 2)] == [1, 2]
    assert second(connection.default_channel).get().payload == 2


def test_a_reply_may_be_larger_than_a_task(connection):
    replies = Queue("replies", Exchange("reply"), "me", exclusive=True)
    Producer(connection).publish(["x" * 3_000_000], exchange="reply", routing_key="me", declare=[replies])
    assert len(receive(connection, replies, 1)[0].payload[0]) == 3_000_000


def test_a_cancelled_consumer_keeps_its_messages_until_its_channel_closes(connection, admin, name):
    queue = Queue("jobs")
    for number in range(5):
        Producer(connection).publish(number, routing_key="jobs", declare=[queue])
    first, _ = receive(connection, queue, 2, prefetch_count=2)

    def counts():
        found = admin.describe_queue(f"{name}.queue-jobs", name)
        return found.ready, found.leased

    block_until(lambda: counts() == (3, 2))
    first.ack()
    connection.close()
    block_until(lambda: counts() == (4, 0))


def test_a_prefetched_message_is_not_delivered_on_an_ended_lease(connection, monkeypatch):
    queue, received, asked = Queue("jobs"), [], []
    Producer(connection).publish(1, routing_key="jobs", declare=[queue])
    arrival_of = QueueFeed._arrival_of
    monkeypatch.setattr(QueueFeed, "_arrival_of", lambda feed, it: asked.append(it) or arrival_of(feed, it))
    with Consumer(connection, [queue], on_message=received.append):
        assert not connection.transport.inbox.take(0)()  # this step starts the feed
        block_until(lambda: asked)
        end_leases(monkeypatch)
        connection.drain_events(timeout=WAIT_SECONDS)
        received[0].ack()
    assert [(it.outcome, it.attempt) for it in asked] == [("release", 1), ("ack", 1)]


def test_a_message_that_is_fetched_can_be_requeued_and_rejected(connection, admin, name):
    with connection.SimpleQueue("jobs") as jobs:
        jobs.put(b"\x00\xff")
        assert jobs.qsize() == 1
        jobs.get_nowait().requeue()
        again = block_until(jobs.queue.get)
        assert (again.body, again.delivery_info["redelivered"]) == (b"\x00\xff", True)
        again.reject()
    block_until(lambda: admin.describe_queue(f"{name}.queue-jobs", name).dead == 1)


@pytest.mark.parametrize(
    ("query", "suffixes"), [("", ["high", "critical"]), ("?most_urgent=0", ["low", "background"])]
)
def test_priorities_have_the_order_of_rabbitmq_or_of_redis(url, admin, name, query, suffixes):
    with Connection(url + query, connect_timeout=WAIT_SECONDS) as connection:
        for priority in (0, 5, 6):
            Producer(connection).publish(1, routing_key="jobs", declare=[Queue("jobs")], priority=priority)
    for topic in (f"{name}.queue-jobs", *(f"{name}.queue-jobs.{suffix}" for suffix in suffixes)):
        assert admin.list_offsets(topic, at="end")[topic, 0] == 1


def test_a_cluster_that_is_away_is_a_connection_error():
    with socket.socket() as deaf:
        deaf.bind(("127.0.0.1", 0))
        connection = Connection(f"millpond://127.0.0.1:{deaf.getsockname()[1]}", connect_timeout=0.1)
        with pytest.raises(ClusterUnavailable) as raised:
            connection.transport.establish_connection()
    assert isinstance(raised.value, connection.recoverable_connection_errors)


def test_the_successor_of_a_task_outlasts_the_timeouts_of_other_senders(url, connection):
    with Celery(broker=f"{url}?timeout=1e-9", set_as_current=False) as app:
        app.conf.broker_connection_timeout = 1e-9  # as if the cluster were away for longer

        @app.task(shared=False)
        def first():
            return 7

        run_as_worker(first, chain=[app.signature("second")])
    assert connection.default_channel.basic_get("celery", no_ack=True).payload[0] == [7]


def test_tls_and_a_token_come_from_the_url_or_from_broker_use_ssl():
    with LocalCluster(secure=True, config={"security.required": True}) as cluster:
        try:
            url = f"millpond://:{cluster.admin_token}@{cluster.bootstrap}"
            for address, ssl in ((f"{url}?ca={cluster.ca}", False), (url, {"ca_certs": cluster.ca})):
                with Connection(address, ssl=ssl, connect_timeout=WAIT_SECONDS) as connection:
                    assert Queue("jobs")(connection.clone().default_channel).queue_declare().queue == "jobs"
            with pytest.raises(Unauthenticated):
                Connection(f"millpond://{cluster.bootstrap}?ca={cluster.ca}", connect_timeout=30).connect()
        finally:
            disconnect()


def test_several_urls_are_one_cluster_and_the_secret_is_shown_nowhere():
    connection = Connection("millpond://ann:s%2Fcret@a:1,b:2/shop;millpond://ann:s%2Fcret@c:3/shop")
    assert connection.as_uri() == "millpond://ann:**@a:1,b:2,c:3/shop"
    info = connection.clone().info()
    assert info.pop("password") == "s/cret"
    assert "cret" not in repr(info) + repr(connection.transport.address)


@pytest.mark.parametrize(
    "rest",
    ["secret@host", "host/a.b", "host?tsl=1", "host?tls=yes", "host?timeout=nan", "host?most_urgent=5"],
)
def test_a_wrong_address_is_refused(rest):
    with pytest.raises(InvalidConfig) as raised:
        Address.parse(f"millpond://{rest}")
    assert "secret" not in str(raised.value)


def test_every_queue_gets_a_topic_of_its_own_that_is_no_companion():
    names = ["mail", "mail.low", "mail.dlq", "mail_low", "a b", "a@b", "größe", "x" * 300, "x" * 301]
    topics = [Address().queue_topic(name) for name in names]
    assert topics[0] == "celery.queue-mail"
    assert len(set(topics)) == len(names)
    for topic in topics:
        check_topic_name(f"{topic}.background.dlq")
        assert not topic.endswith((".low", ".dlq"))


@pytest.mark.parametrize(
    ("binding_key", "matching", "others"),
    [("#", ["", "a.b"], []), ("a.#", ["a", "a.b.c"], ["ab", "b.a"]), ("*.b+", ["a.b+"], ["a.bb", "a.a.b+"])],
)
def test_a_topic_exchange_matches_whole_words(binding_key, matching, others):
    assert [key for key in matching + others if matches("topic", binding_key, key)] == matching


def test_an_address_in_parts_keeps_its_port_and_its_namespace():
    connection = Connection("a", port=1, virtual_host="shop", transport="millpond")
    assert connection.as_uri() == "millpond://a:1/shop"
    connection.switch("millpond://b:2/photos")
    assert connection.as_uri() == "millpond://b:2/photos"


def test_messages_take_turns_by_the_header_that_the_url_names(url):
    queue = Queue("jobs")
    with Connection(f"{url}?fair=tenant", connect_timeout=WAIT_SECONDS) as connection:
        for tenant in ["big"] * 20 + ["small"]:
            Producer(connection).publish(
                tenant, routing_key="jobs", headers={"tenant": tenant}, declare=[queue]
            )
        assert "small" in [each.payload for each in receive(connection, queue, 5)]


def test_each_transport_option_without_effect_is_named_once(url, caplog):
    _options._warn.cache_clear()
    followed = {"global_keyprefix": "a", "max_retries": 1, "confirm_publish": True}
    with Celery(broker=url, backend=url, set_as_current=False) as app:
        app.conf.update(
            broker_connection_timeout=WAIT_SECONDS,
            broker_transport_options={**followed, "queue_order_strategy": "priority", "password": "s3cret"},
            result_backend_transport_options={"global_keyprefix": "a", "master_name": "main"},
        )
        for _ in range(2):
            with app.connection() as connection:
                app.send_task("mail", connection=connection)
    assert sorted(text.partition(" has no effect")[0] for text in caplog.messages if "effect" in text) == [
        "master_name in result_backend_transport_options",
        "password in broker_transport_options",
        "queue_order_strategy in broker_transport_options",
    ]
    assert "s3cret" not in caplog.text


def test_a_prefix_that_is_no_text_is_refused():
    with pytest.raises(InvalidConfig, match="global_keyprefix"):
        Connection("millpond://", transport_options={"global_keyprefix": 7}).create_transport()


def test_a_durable_queue_with_auto_delete_goes_when_its_consumer_leaves_it_empty(connection, admin, name):
    queue = Queue("jobs", auto_delete=True)
    for number in range(2):
        Producer(connection).publish(number, routing_key="jobs", declare=[queue])
    for _ in range(2):
        assert f"{name}.queue-jobs" in [each.name for each in admin.list_topics()]
        with connection.clone() as other:
            receive(other, queue, 1)[0].ack()
    assert f"{name}.queue-jobs" not in [each.name for each in admin.list_topics()]


def test_the_ttl_of_a_declared_queue_becomes_its_setting(connection, admin, name):
    for ttl_ms in (60_000, 1500):
        Queue("brief", queue_arguments={"x-message-ttl": ttl_ms})(connection.default_channel).declare()
        assert admin.list_queues(f"{name}.queue-brief")[0].settings.ttl == ttl_ms / 1000


def test_a_declaration_without_a_ttl_removes_a_declared_one_but_not_an_operators(connection, admin, name):
    def ttl_after(arguments):
        Queue("brief", queue_arguments=arguments)(connection.default_channel).declare()
        return admin.list_queues(f"{name}.queue-brief")[0].settings.ttl

    assert [ttl_after({"x-message-ttl": 1500}), ttl_after({})] == [1.5, None]
    admin.alter_queue(f"{name}.queue-brief", name, ttl=1.5)
    assert ttl_after({}) == 1.5


def test_a_declaration_without_a_ttl_needs_no_right_to_alter_the_queue(connection, admin, name, monkeypatch):
    def forbid(*_, **__):
        raise Forbidden(principal="ann", operation="administer", resource=f"group:{name}")

    Queue("brief", queue_arguments={"x-message-ttl": 1500})(connection.default_channel).declare()
    monkeypatch.setattr(type(admin), "alter_queue", forbid)
    Queue("brief")(connection.default_channel).declare()
    assert admin.list_queues(f"{name}.queue-brief")[0].settings.ttl == 1.5


def test_a_route_by_exchange_reaches_its_queue_before_any_worker_has_started(url, admin, name):
    with Celery("media", broker=url, set_as_current=False) as app:
        app.conf.task_queues = [Queue("celery"), Queue("videos", Exchange("media"), routing_key="video")]
        app.conf.task_routes = {"compress": {"exchange": "media", "routing_key": "video"}}
        app.send_task("compress")
        with pytest.raises(InvalidConfig):
            app.send_task("other", exchange="media", routing_key="typo")
    block_until(lambda: admin.describe_queue(f"{name}.queue-videos", name).ready == 1)
