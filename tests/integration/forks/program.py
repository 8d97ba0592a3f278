"""Programs that fork while their clients are open: `program.py NAME TOPIC`. A failed assertion ends them."""

import asyncio
import gc
import multiprocessing
import os
import signal
import socket
import sys
import threading
import traceback
import warnings
from contextlib import ExitStack, suppress
from pathlib import Path

import millpond
import millpond.sync
from millpond._transport.admin.schemas import ask_now
from millpond.errors import ForkedClient, Unauthenticated, UnknownTopic
from millpond.tasks import App

warnings.filterwarnings("ignore", "This process .* is multi-threaded")

FORKS = 24
WAIT_SECONDS = 90
TOPIC = sys.argv[2]


def in_child(work, *arguments):
    """Run a function in a forked child, and wait for its end."""
    inherited = connections()
    if (pid := os.fork()) == 0:
        signal.alarm(WAIT_SECONDS)
        try:
            assert inherited
            assert not inherited & connections()
            work(*arguments)
        except BaseException:  # whatever it is, the child must not return into its parent's code
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    assert os.waitpid(pid, 0)[1] == 0


def connections():
    """The local and the remote port of each TCP connection of this process."""
    found = set()
    for entry in Path("/dev/fd").iterdir():
        with suppress(OSError), ExitStack() as borrowed:
            borrowed.callback((each := socket.socket(fileno=int(entry.name))).detach)
            if each.family in (socket.AF_INET, socket.AF_INET6):
                found.add((each.getsockname()[1], each.getpeername()[1]))
    return found


def send(value, generations):
    gc.collect()
    with millpond.sync.connect() as client, client.producer() as producer:
        if generations:
            in_child(send, value + b"+", generations - 1)
        producer.send(TOPIC, value)


def under_traffic():
    with millpond.sync.connect() as client, client.producer() as producer, client.consumer(TOPIC) as consumer:
        stop, sent, read = threading.Event(), [], []

        def keep_busy():
            while not stop.is_set():
                sent.append(b"parent %d" % len(sent))
                producer.send(TOPIC, sent[-1])

        def child(number):
            for use in (client.producer, consumer.poll, lambda: producer.send(TOPIC, b"inherited")):
                with suppress(ForkedClient):
                    use()
                    raise AssertionError(use)
            client.close()
            send(b"child %d" % number, number % 3)

        producer.send(TOPIC, b"first")
        before = connections()
        (busy := threading.Thread(target=keep_busy)).start()
        try:
            for number in range(FORKS):
                in_child(child, number)
                read.extend(record.value for record in consumer.poll(timeout=0))
        finally:
            stop.set()
            busy.join()
        assert before <= connections()
        children = [b"child %d" % each + b"+" * more for each in range(FORKS) for more in range(each % 3 + 1)]
        while len(read) < 1 + len(sent) + len(children):
            read.append(next(consumer).value)
        assert sorted(read) == sorted([b"first", *sent, *children])
        assert [value for value in read if value.startswith(b"parent")] == sent


async def use_everything(is_direct):
    name, large = f"{TOPIC}-{is_direct}", os.urandom(900_000)
    async with millpond.connect(direct=is_direct, client_id="küche") as client:
        await client.admin.create_topic(name, partitions=1)
        with suppress(UnknownTopic):
            await client.admin.describe_topic("missing")
            raise AssertionError
        values = [*(b"%d" % number for number in range(40)), *[large] * 5]
        async with client.producer() as producer:
            for value in values:
                await producer.send(name, value)
            await producer.schedule(name, b"later", delay=0.05)
        async with client.consumer(name, group=name) as consumer:
            assert [(await anext(consumer)).value for _ in range(46)] == [*values, b"later"]
        async with client.producer(transactional_id=name) as producer, producer.transaction():
            await producer.send(name, b"committed")
        handled = []

        async def handle(message):
            handled.append(message.value)

        async with client.worker(name, group=f"{name}-workers", stop="end") as worker:
            await worker.run(handle)
        assert {*values, b"later"} <= set(handled)

        await client.admin.create_topic(
            f"{name}-keys", config={"cleanup_policy": "compact", "key_index": "true"}
        )
        async with client.table(f"{name}-keys", lazy=True) as table:
            await table.set(b"key", b"value")
            assert (await table.get(b"key")).value == b"value"
        await client.admin.register_schema(name, {"type": "object"})
        assert name in str(ask_now(client._connection, "List", {}, WAIT_SECONDS))  # as serializers ask
    with suppress(Unauthenticated):
        await millpond.connect(user=("nobody", "wrong"))
        raise AssertionError


def everything():
    async def main():
        async with millpond.connect() as client, client.producer() as producer:
            for is_direct in (True, False):
                delivery = producer.send_nowait(TOPIC, b"parent")
                child = multiprocessing.get_context("fork").Process(
                    target=lambda is_direct=is_direct: asyncio.run(use_everything(is_direct)), daemon=True
                )
                child.start()
                await delivery
                await asyncio.to_thread(child.join, WAIT_SECONDS)
                assert child.exitcode == 0
            assert (await producer.send(TOPIC, b"parent")).offset == 2

    asyncio.run(main())


def ordinary_exits():
    """Children end as programs do, beside an event loop that does not run, and leave a record unsent."""
    loop = asyncio.new_event_loop()
    client = loop.run_until_complete(millpond.connect())
    app = App(TOPIC)
    task = app.task(name="nothing")(lambda: None)
    task.enqueue()
    before = connections()
    for _ in range(4):
        if (pid := os.fork()) == 0:
            signal.alarm(WAIT_SECONDS)
            task.enqueue()
            globals()["left_open"] = millpond.sync.connect().producer()
            globals()["left_open"].enqueue(TOPIC, b"at exit")
            sys.exit(0)
        assert os.waitpid(pid, 0)[1] == 0
    task.enqueue()
    assert before <= connections()

    async def read():
        await asyncio.to_thread(int)  # the loop still hears of other threads
        async with client, client.consumer(TOPIC, stop="end") as consumer:
            return [record.value async for record in consumer]

    assert loop.run_until_complete(read()) == [b"at exit"] * 4
    # gRPC has a task of its own for each call, which ends a moment after the call was cancelled.
    if tasks := asyncio.all_tasks(loop):
        _, pending = loop.run_until_complete(asyncio.wait(tasks, timeout=WAIT_SECONDS))
        assert not pending
    loop.close()


def orphan():
    """The parent dies with a message in work, and its child gets that."""
    client = millpond.sync.connect()
    client.producer().send(TOPIC, b"job")
    message = next(worker := client.worker(TOPIC, group=TOPIC))
    inherited = connections()
    if os.fork():
        os.kill(os.getpid(), signal.SIGKILL)
    signal.alarm(WAIT_SECONDS)
    assert not inherited & connections()
    worker.close()
    with millpond.sync.connect() as own, own.worker(TOPIC, group=TOPIC) as successor:
        print(message.attempt, next(successor).attempt, flush=True)
    os._exit(0)


def in_a_tick():
    def refuse(send):
        with suppress(ForkedClient):
            send()
            raise AssertionError("the child has buffered a record that nobody sends")

    async def main():
        async with millpond.connect() as client, client.producer() as producer:
            topic = producer.topic(TOPIC)
            await topic.send(b"first")
            for _ in range(3):  # reserves room for further records
                topic.send_nowait(b"parent")
            in_child(refuse, lambda: topic.send_nowait(b"child"))
            in_child(refuse, lambda: topic.enqueue(b"child").send(None))
            in_child(refuse, lambda: producer.enqueue(TOPIC, b"child").send(None))

    asyncio.run(main())


if __name__ == "__main__":
    globals()[sys.argv[1]]()
