"""Programs that end without closing their clients, or after strange things were done to them.

Each program below is a process of its own, and all run at the same time.
"""

from __future__ import annotations

import subprocess
import sys
from typing import Final

import millpond
from millpond.testing import LocalCluster

SYNC: Final = """
def ready(_):
    print("ready", flush=True)
    input()
import millpond.sync, os, sys
def enqueue(producer):
    for n in range(100): producer.enqueue(topic, b"%d" % n)
"""
ASYNCIO: Final = """
def ready(_):
    print("ready", flush=True)
    input()
import asyncio, millpond
async def opened():
    client = await millpond.connect()
    return client, await client.producer(delivery_timeout=10)
async def enqueue(producer):
    for n in range(100): await producer.enqueue(topic, b"%d" % n)
"""
DELIVERING: Final = {
    "nothing is closed": SYNC + "enqueue(millpond.sync.connect().producer())",
    "sys.exit in the block": SYNC
    + """
with millpond.sync.connect() as client, client.producer(linger=5) as producer:
    enqueue(producer)
    sys.exit(0)""",
    "a generator is left open": SYNC
    + """
def sink():
    with millpond.sync.connect() as client, client.producer(linger=5) as producer:
        enqueue(producer)
        yield
values = sink()
next(values)""",
    "closed by a destructor": SYNC
    + """
class Store:
    def __init__(self):
        self.client = millpond.sync.connect()
        self.producer = self.client.producer(linger=5)
    def __del__(self):
        self.producer.close()
        self.client.close()
store = Store()
enqueue(store.producer)""",
    "closed by a signal handler": SYNC
    + """
import signal
client = millpond.sync.connect()
producer = client.producer(linger=5)
def stop(*_):
    producer.close()
    client.close()
    sys.exit(0)
signal.signal(signal.SIGALRM, stop)
enqueue(producer)
signal.setitimer(signal.ITIMER_REAL, 0.2)
for record in client.consumer(topic): pass""",
    "a process of multiprocessing": SYNC
    + """
import multiprocessing
def work(): enqueue(millpond.sync.connect().producer(linger=5))
worker = multiprocessing.get_context("fork").Process(target=work)
worker.start()
worker.join()
sys.exit(worker.exitcode)""",
    "a log handler sends, also what gRPC logs meanwhile": SYNC
    + """
import logging.config
class ToTopic(logging.Handler):
    def __init__(self):
        super().__init__()
        self.producer = millpond.sync.connect().producer()
    def emit(self, record):
        if record.name == "app": self.producer.send(topic, record.getMessage().encode())
logging.config.dictConfig({
    "version": 1, "disable_existing_loggers": False,
    "handlers": {"topic": {"()": ToTopic}}, "root": {"level": "DEBUG", "handlers": ["topic"]},
})
for n in range(100): logging.getLogger("app").info("%d", n)""",
    "the clock stands still": SYNC
    + """
import time
time.monotonic = time.time = lambda: 1.8e9
with millpond.sync.connect(timeout=5) as client, client.producer(delivery_timeout=5) as producer:
    client.admin.describe_topic(topic)
    enqueue(producer)""",
    "asyncio, nothing is closed": ASYNCIO
    + """
async def main():
    client, producer = await opened()
    await enqueue(producer)
asyncio.run(main())""",
    "asyncio, a background task closes": ASYNCIO
    + """
async def work():
    client, producer = await opened()
    try:
        await enqueue(producer)
        started.set()
        await asyncio.sleep(60)
    finally:
        await producer.close()
        await client.close()
async def main():
    global started
    started = asyncio.Event()
    task = asyncio.create_task(work())
    await started.wait()
asyncio.run(main())""",
    "asyncio, all tasks were cancelled": ASYNCIO
    + """
async def main():
    client, producer = await opened()
    for task in asyncio.all_tasks() - {asyncio.current_task()}: task.cancel()
    await asyncio.sleep(0)
    await enqueue(producer)
    for task in asyncio.all_tasks() - {asyncio.current_task()}: task.cancel()
    await producer.flush()
asyncio.run(main())""",
    "asyncio, the loop is only stopped": ASYNCIO
    + """
loop = asyncio.new_event_loop()
client, producer = loop.run_until_complete(opened())
loop.run_until_complete(enqueue(producer))""",
}
REFUSED: Final = {
    "another event loop": (
        "can only be used in the event loop",
        ASYNCIO
        + """
one, two = asyncio.new_event_loop(), asyncio.new_event_loop()
client, producer = one.run_until_complete(opened())
two.run_until_complete(enqueue(producer))""",
    ),
    "another event loop, for a delivery": (
        "can only be used in the event loop",
        ASYNCIO
        + """
one, two = asyncio.new_event_loop(), asyncio.new_event_loop()
async def sent(): return (await opened())[1].send_nowait(topic, b"v")
async def waiting(delivery): await delivery
two.run_until_complete(waiting(one.run_until_complete(sent())))""",
    ),
    "another event loop, to close in": (
        "can only be used in the event loop",
        ASYNCIO
        + """
one, two = asyncio.new_event_loop(), asyncio.new_event_loop()
client, producer = one.run_until_complete(opened())
one.run_until_complete(enqueue(producer))
try:
    two.run_until_complete(producer.close())
finally:
    one.run_until_complete(producer.close())
    assert not producer.unsettled_bytes""",
    ),
    "the client of the parent process": (
        "opened before fork()",
        SYNC
        + """
client = millpond.sync.connect()
if os.fork(): sys.exit(os.waitstatus_to_exitcode(os.wait()[1]))
client.admin.brokers()""",
    ),
    "a deserializer that sends": (
        "cannot wait for the client",
        SYNC
        + """
client = millpond.sync.connect()
producer = client.producer()
producer.send(topic, b"v")
next(client.consumer(topic, value_deserializer=lambda value: producer.send(topic, value)))""",
    ),
    "gevent without its threads": (
        "patch both",
        SYNC
        + """
import types
sys.modules["gevent.monkey"] = types.SimpleNamespace(is_module_patched=lambda name: name == "select")
millpond.sync.connect()""",
    ),
    "gevent after a client was opened": (
        "gevent has patched",
        SYNC
        + """
import types
client = millpond.sync.connect()
sys.modules["gevent.monkey"] = types.SimpleNamespace(is_module_patched=lambda name: name == "threading")
millpond.sync.connect()""",
    ),
    "asyncio with a clock that stands still": (
        "stopped the clock",
        ASYNCIO
        + """
import time
time.monotonic = lambda: 1.8e9
asyncio.run(opened())""",
    ),
}

LEAVING: Final = {
    "nothing is closed": SYNC
    + """
for record in millpond.sync.connect().consumer(topic, group=topic, commit_interval=60):
    if record.offset == 9: break""",
    "asyncio, nothing is closed": ASYNCIO
    + """
async def main():
    client = await millpond.connect()
    async for record in await client.consumer(topic, group=topic, commit_interval=60):
        if record.offset == 9: break
asyncio.run(main())""",
}


LOSING: Final = {
    "nothing is closed": SYNC
    + """
producer = millpond.sync.connect(timeout=1).producer()
ready(producer.send(topic, b"before"))
enqueue(producer)""",
    "sys.exit in the block": SYNC
    + """
with millpond.sync.connect(timeout=1) as client, client.producer(delivery_timeout=2) as producer:
    ready(producer.send(topic, b"before"))
    enqueue(producer)
    sys.exit(0)""",
    "a generator is left open": SYNC
    + """
def sink():
    with millpond.sync.connect(timeout=1) as client, client.producer(delivery_timeout=2) as producer:
        ready(producer.send(topic, b"before"))
        enqueue(producer)
        yield
for _ in sink(): break""",
    "asyncio, nothing is closed": ASYNCIO
    + """
async def main():
    producer = await (await millpond.connect(timeout=1)).producer()
    ready(await producer.send(topic, b"before"))
    await enqueue(producer)
asyncio.run(main())""",
    "asyncio, a background task is cancelled in its block": ASYNCIO
    + """
async def work():
    async with millpond.connect(timeout=1) as client, client.producer() as producer:
        ready(await producer.send(topic, b"before"))
        await enqueue(producer)
        started.set_result(None)
        await asyncio.sleep(60)
async def main():
    global started
    started = asyncio.get_running_loop().create_future()
    task = asyncio.create_task(work())
    await started
asyncio.run(main())""",
}


def start(program: str, cluster: LocalCluster, topic: str) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, "-W", "default::ResourceWarning", "-c", f"topic = {topic!r}\n{program}"],
        env={"MILLPOND_BOOTSTRAP": cluster.bootstrap},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def test_a_program_that_ends_has_delivered_what_it_enqueued(
    millpond_cluster: LocalCluster, millpond_topic: str
) -> None:
    with millpond.sync.connect(millpond_cluster.bootstrap) as client:
        running = {}
        for number, (name, program) in enumerate(DELIVERING.items()):
            topic = f"{millpond_topic}-{number}"
            client.admin.create_topic(topic, partitions=1)
            running[name] = topic, start(program, millpond_cluster, topic)
        for name, (topic, process) in running.items():
            _, told = process.communicate(timeout=60)
            assert process.returncode == 0, (name, told)
            assert "Error" not in told, (name, told)
            with client.consumer(topic, stop="end") as consumer:
                assert [record.value for record in consumer] == [b"%d" % n for n in range(100)], (name, told)
            if "nothing is closed" in name:
                assert "ResourceWarning: a millpond client was not closed" in told, name


def test_a_program_that_ends_has_left_its_group_and_committed_what_it_finished(
    millpond_cluster: LocalCluster, millpond_topic: str
) -> None:
    """What it had in hand may not be finished."""
    with millpond.sync.connect(millpond_cluster.bootstrap) as client, client.producer() as producer:
        client.admin.create_topic(millpond_topic, partitions=1)
        producer.send_many(millpond_topic, [b"%d" % n for n in range(20)])
        for name, program in LEAVING.items():
            _, told = start(program, millpond_cluster, millpond_topic).communicate(timeout=60)
            group = client.admin.describe_group(millpond_topic)
            assert not group.members, (name, told)
            assert [offset.committed for offset in group.offsets] == [9], (name, told)
            client.admin.delete_group(millpond_topic)


def test_a_client_that_cannot_work_says_so_at_once(
    millpond_cluster: LocalCluster, millpond_topic: str
) -> None:
    with millpond.sync.connect(millpond_cluster.bootstrap) as client:
        client.admin.create_topic(millpond_topic)
        running = {
            name: start(program, millpond_cluster, millpond_topic) for name, (_, program) in REFUSED.items()
        }
        for name, process in running.items():
            _, told = process.communicate(timeout=60)
            assert REFUSED[name][0] in told, name
            assert process.returncode in (1, 120), (name, told)


def test_a_program_that_loses_records_at_its_end_says_how_many_and_fails() -> None:
    """Its broker hangs from when the program is ready."""
    with LocalCluster() as cluster, millpond.sync.connect(cluster.bootstrap) as client:
        client.admin.create_topic("t", partitions=1)
        running = {name: start(program, cluster, "t") for name, program in LOSING.items()}
        for process in running.values():
            assert process.stdout is not None
            assert process.stdout.readline() == "ready\n"
        cluster.pause(0)
        for process in running.values():
            assert process.stdin is not None
            process.stdin.write("go on\n")
            process.stdin.flush()
        for name, process in running.items():
            _, told = process.communicate(timeout=60)
            assert "millpond: 100 records were not delivered" in told, name
            assert process.returncode == 120, (name, told)
        cluster.resume(0)
