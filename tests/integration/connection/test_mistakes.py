"""Errors for objects that were never opened, and for unknown options."""

import pytest

import millpond
import millpond.sync
from millpond.errors import ClientClosed
from millpond.tasks import App


async def test_an_object_that_was_never_opened_is_not_called_closed(client, topic):
    with pytest.raises(ClientClosed, match="client is not open yet"):
        millpond.connect().producer()
    for made, use in [
        (client.producer(), lambda producer: producer.send(topic, b"x")),
        (client.producer(), lambda producer: producer.send_many(topic, [b"x"])),
        (client.producer(), lambda producer: producer.schedule(topic, b"x", delay=1)),
        (client.consumer(topic), anext),
        (client.consumer(topic), lambda consumer: consumer.poll()),
        (client.consumer(topic, group="g"), anext),
        (client.consumer(topic, group="g"), lambda consumer: consumer.commit()),
    ]:
        with pytest.raises(ClientClosed, match="not open yet") as unopened:
            await use(made)
        await made.close()
        with pytest.raises(ClientClosed, match="is closed") as closed:
            await use(made)
        assert unopened.value.facts() == closed.value.facts()


@pytest.mark.parametrize(
    ("call", "wrong", "suggested"),
    [
        ("producer", "compresion", "`compression=`"),
        ("producer", "linger_ms", "`linger=`, in seconds"),
        ("producer", "group_id", "its options are acks, "),
        ("consumer", "group_id", "`group=`"),
        ("consumer", "auto.offset.reset", "`start=`"),
        ("worker", "group_id", "`group=`"),
        ("worker", "max_retries", "`retries=`"),
        ("table", "lasy", "`lazy=`"),
    ],
)
def test_an_unknown_option_of_a_client_gets_a_suggestion(call, wrong, suggested):
    for kind in millpond.Client, millpond.sync.Client:
        with pytest.raises(TypeError, match=suggested):
            getattr(kind, call)(None, **{wrong: 1})


async def test_an_unknown_option_of_other_calls_gets_a_suggestion(client, topic):
    for connect in millpond.connect, millpond.sync.connect:
        with pytest.raises(TypeError, match="`bootstrap=`"):
            connect(bootstrap_servers="127.0.0.1:1")
    with pytest.raises(TypeError, match="`max_jobs=`"):
        App("shop").running(max_tasks_per_child=1)
    with pytest.raises(TypeError, match="`processes=`"):
        await client.worker(topic, group="g").run(print, proceses=2)
