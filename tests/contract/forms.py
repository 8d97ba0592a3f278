"""A topic behind the asyncio SDK or the sync SDK, and an embedded queue, with the same blocking methods.

These classes only translate how a call is spelled. Options, results and errors pass through unchanged.
"""

from __future__ import annotations

import asyncio
import inspect
import threading
import uuid
from contextlib import ExitStack, contextmanager
from functools import partial

from millpond import embedded
from tests.support.waiting import WAIT_SECONDS, block_until

FORMS = ("asyncio", "sync", "embedded")
FAST_PATH = "fast path"
"""The sync SDK, whose sends take the fast path on a pooled socket (rule N6)."""


class Awaited:
    """An object of the asyncio SDK whose methods run on its loop, while the test's thread waits."""

    def __init__(self, inner, loop) -> None:
        self._inner, self._loop = inner, loop

    def _call(self, function, /, *given, **options):
        async def call():
            result = function(*given, **options)
            return await result if inspect.iscoroutine(result) else result

        result = asyncio.run_coroutine_threadsafe(call(), self._loop).result(WAIT_SECONDS)
        return Awaited(result, self._loop) if hasattr(result, "__aenter__") else result

    def __getattr__(self, name):
        found = getattr(self._inner, name)
        if name == "admin":
            return Awaited(found, self._loop)
        return partial(self._call, found) if callable(found) else found

    def __enter__(self):
        return self._call(self._inner.__aenter__)

    def __exit__(self, *error):
        self._call(self._inner.__aexit__, *error)

    def __iter__(self):
        if not hasattr(self._inner, "__aiter__"):
            return iter(self._inner)

        async def step():
            return [await anext(self._inner, None)]

        return iter(lambda: self._call(step)[0], None)

    def __getitem__(self, key):
        return self._inner[key]

    def __contains__(self, key):
        return key in self._inner

    def __len__(self):
        return len(self._inner)


@contextmanager
def asyncio_client(cluster):
    """An asyncio client on a loop in another thread."""
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        loop = runner.get_loop()
        thread = threading.Thread(target=loop.run_forever)
        thread.start()
        try:
            with Awaited(cluster, loop).client() as client:
                yield client
        finally:
            loop.call_soon_threadsafe(loop.stop)
            thread.join()


class InCluster:
    """A new topic. Calls about a queue go to `group` unless they name another."""

    def __init__(self, stack: ExitStack, client, partitions: int, config: dict) -> None:
        self.topic = self.group = f"contract-{uuid.uuid4().hex[:12]}"
        self._stack, self._client = stack, client
        client.admin.create_topic(self.topic, partitions=partitions, config=config)
        stack.callback(client.admin.delete_topic, self.topic)
        self._producer = stack.enter_context(client.producer())
        self.close_producer = self._producer.close
        self.cancel = partial(self._producer.cancel, self.topic)
        self.find_scheduled = partial(client.admin.find_scheduled, self.topic)

    def send(self, value, key=None, **options):
        ack = self._producer.send(self.topic, value, key=key, **options)
        return ack.partition, ack.offset

    def send_many(self, pairs, **options):
        keys, values = (key for key, _ in pairs), (value for _, value in pairs)
        sent = self._producer.send_many(self.topic, values, keys=keys, **options)
        return list(zip(sent.partitions, sent.offsets, strict=True))

    def schedule(self, value, key=None, **options):
        return self._producer.schedule(self.topic, value, key=key, **options)

    def records(self):
        with self._client.consumer(self.topic, stop="end") as consumer:
            return [record for record in consumer]  # noqa: C416 - `list` would ask for a length

    def worker(self, group=None, **options):
        group = self.group if group is None else group
        return self._stack.enter_context(self._client.worker(self.topic, group=group, **options))

    def table(self, **options):
        return self._stack.enter_context(self._client.table(self.topic, **options))

    def __getattr__(self, name):
        call = getattr(self._client.admin, "describe_queue" if name == "describe" else name)
        return lambda group=self.group, **options: call(self.topic, group, **options)


class InDirectory:
    """A new embedded queue, with the methods of `InCluster`."""

    topic, group = "queue", "workers"

    def __init__(self, stack: ExitStack, path, partitions: int, config: dict) -> None:
        self._stack = stack
        queue = self._queue = stack.enter_context(embedded.open(path, partitions=partitions, config=config))
        self.close_producer, self.send_many = queue.close, queue.produce_many
        self.cancel, self.find_scheduled = queue.cancel, queue.find_scheduled

    def send(self, value, key=None, **options):
        return self._queue.produce(key, value, **options)

    def schedule(self, value, key=None, **options):
        return self._queue.schedule(key, value, **options)

    def records(self):
        return list(self._queue.consume("readers", stop="end"))

    def worker(self, group=group, **options):
        return self._stack.enter_context(self._queue.worker(group, **options))

    def table(self, **options):
        return self._stack.enter_context(self._queue.table(**options))

    def __getattr__(self, name):
        return lambda group=self.group, **options: getattr(self._queue, name)(group, **options)


def outcome(call, *given, **options) -> str:
    """What the table of differences calls the end of this call: "accepted", or the name of its error."""
    try:
        call(*given, **options)
    except Exception as error:  # the test compares its name
        return type(error).__name__
    return "accepted"


def take(worker):
    """The worker's next message."""
    (message,) = block_until(lambda: worker.poll(1))
    return message
