"""Jobs that emit, while workers, processes of their pools, the gateway and brokers are killed:
`python -m tests.chaos.streams --jobs 200`.

Each job has a reader in the SDK and one of server-sent events, which both reconnect from their cursors. A
job's result is what it has emitted in the attempts and steps that count. So each reader has to end with the
stored output, and has to show that result once it has followed the marks (rule J15).
"""

from __future__ import annotations

import argparse
import asyncio
import http.client
import json
import os
import random
import signal
import socket
import subprocess
import sys
import threading
import time
import uuid
from collections import Counter
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, closing, suppress
from itertools import islice

from millpond.errors import DeliveryTimeout, MillpondError, OperationTimeout
from millpond.tasks import App, OutputItem, current
from millpond.testing import LocalCluster
from tests.support.output import shown

app = App("streams")
RETRIES = [0.1] * 100
"""More than a job can lose to kills."""
WORDS = 30
WORD_SECONDS = 0.05
END_SECONDS = 300
VICTIMS = ("worker 0", "gateway", "broker", "worker 1")


def new_words(count=WORDS):
    """Words that no other try has. Some are long, so that outputs get chunks and outgrow a job's record."""
    author = uuid.uuid4().hex[:6]
    padding = "." * random.choice([0, 100, 3000])
    return [f"{author} {number}{padding}" for number in range(count)]


def say(words):
    for word in words:
        current().emit(word)
        time.sleep(WORD_SECONDS)
    return words


@app.task(name="in_thread", retries=RETRIES)
def in_thread() -> list[str]:
    return say(new_words())


@app.task(name="on_loop", retries=RETRIES)
async def on_loop() -> list[str]:
    words = new_words()
    for word in words:
        await current().aemit(word)
        await asyncio.sleep(WORD_SECONDS)
    return words


@app.task(name="with_steps", retries=RETRIES)
def with_steps() -> list[str]:
    job = current()
    said = []
    for name in ("draft", "polish"):
        said += say([f"before {name}"])
        said += job.step(name, lambda: say(new_words(WORDS // 3)))
        job.sleep(f"after {name}", 0.2)
    return said + say(new_words(WORDS // 3))


@app.task(name="in_pool", retries=RETRIES, run_in="process")
def in_pool() -> list[str]:
    said = say(new_words(3))
    if current().attempt == 1 and random.random() < 0.2:
        os.kill(os.getpid(), signal.SIGKILL)
    return said + say(new_words(3))


TASKS = (in_thread, on_loop, with_steps, in_pool)


def enqueue(number):
    """An enqueue fails while its partition has no leader. A second job from a repeat does no harm."""
    task = TASKS[number % len(TASKS)]
    until = time.monotonic() + END_SECONDS
    while time.monotonic() < until:
        with suppress(DeliveryTimeout, OperationTimeout):
            return task.enqueue()
    return task.enqueue()


def read_with_sdk(job, is_over):
    """Return the job's items and its state. Each connection takes only a few items."""
    items = []
    while not is_over.is_set():
        output = app.job(job).output(after=items[-1].cursor if items else None, timeout=10)
        try:
            for item in islice(output, random.randint(1, WORDS)):
                items.append(item)  # noqa: PERF402 - the items before an error count
        except MillpondError as error:
            if not error.retriable:
                return items, repr(error)
        if output.state is not None:
            return items, output.state
    return items, "late"


def events_in(response):
    """Yield the fields of each complete server-sent event that has data."""
    fields = {}
    for line in response:
        if line != b"\n":
            name, _, value = line.decode().rstrip("\n").partition(": ")
            fields[name] = value
            continue
        if "data" in fields:
            yield fields
        fields = {}


def read_over_http(port, job, is_over):
    """Return the job's items and its state. It reconnects as a browser does."""
    items = []
    while not is_over.is_set():
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=30)
        with closing(connection), suppress(OSError, http.client.HTTPException):
            headers = {"Last-Event-ID": items[-1].cursor} if items else {}
            connection.request("GET", f"/v1/apps/{app.name}/jobs/{job}/output", headers=headers)
            response = connection.getresponse()
            if 400 <= response.status < 500:
                return items, response.read().decode()
            for event in events_in(response):
                data = json.loads(event["data"])
                kind = event.get("event")
                if kind == "end":
                    return items, data["state"]
                if kind == "restart":
                    items.append(OutputItem(None, event["id"], 0, True, tuple(data["withdrawn"])))
                elif kind is None:
                    items.append(OutputItem(data["value"], event["id"], data["part"]))
        time.sleep(0.3)
    return items, "late"


class Run:
    def __init__(self, stack, seed):
        self._draw = random.Random(seed)
        self._processes = {}
        self.counts = Counter()
        self._cluster = stack.enter_context(LocalCluster(brokers=3))
        self._stack = stack
        app.configure(bootstrap=self._cluster.bootstrap)
        stack.callback(app.close)
        with socket.create_server(("127.0.0.1", 0)) as free:
            self._port = free.getsockname()[1]
        for name in VICTIMS:
            if name != "broker":
                self._start(name)
                stack.callback(self._end, name)

    def _start(self, name):
        words = ["tasks", "run", "tests.chaos.streams:app", "--concurrency", "30", "--processes", "2"]
        if name == "gateway":
            words = ["gateway", "--http", f"127.0.0.1:{self._port}"]
        self._processes[name] = subprocess.Popen(
            [sys.executable, "-m", "millpond", *words],
            env=os.environ | {"MILLPOND_BOOTSTRAP": self._cluster.bootstrap},
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )

    def _end(self, name):
        """Kill a program, and with a worker its pool."""
        with suppress(ProcessLookupError):
            os.killpg(self._processes[name].pid, signal.SIGKILL)
        self._processes[name].wait()

    def _kill(self, victim):
        print(f"killing {victim}", flush=True)
        self.counts[f"kills of {victim.split()[0]}s"] += 1
        if victim == "broker":
            broker = self._draw.randrange(3)
            self._cluster.kill(broker)
            self._cluster.restart(broker)
        else:
            self._end(victim)
            self._start(victim)

    def prove(self, count, wave):
        """Return what is wrong, in words. A kill follows each `wave` of jobs."""
        threads = self._stack.enter_context(ThreadPoolExecutor(2 * count))
        is_over = threading.Event()
        self._stack.callback(is_over.set)
        readings = []
        for kills, first in enumerate(range(0, count, wave)):
            jobs = [enqueue(number) for number in range(first, min(count, first + wave))]
            for job in jobs:
                readings.append((job, "SDK", threads.submit(read_with_sdk, job.id, is_over)))
                readings.append((job, "HTTP", threads.submit(read_over_http, self._port, job.id, is_over)))
            # A kill has to hit processes at work. The first job of a wave runs in a thread.
            next(jobs[0].output(timeout=END_SECONDS))
            time.sleep(self._draw.uniform(0.1, 0.6))
            self._kill(VICTIMS[kills % len(VICTIMS)])
        wait([reading for _, _, reading in readings], END_SECONDS)
        is_over.set()
        return [
            f"the {kind} reader of job {job.id} {fault}"
            for job, kind, reading in readings
            if (fault := self._fault_of(job, *reading.result()))
        ]

    def _fault_of(self, job, items, state):
        self.counts.update("marks" if item.is_restart else "items" for item in items)
        if state != "done":
            return f"has ended with {state}"
        if items != list(job.output(timeout=END_SECONDS)):
            return "has other items than are stored"
        if shown(items) != job.result(END_SECONDS):
            return "shows something else than the job has said"
        return ""


def prove(jobs, seed, wave=20):
    """Return what is wrong, and the counts of kills, items and marks."""
    with ExitStack() as stack:
        run = Run(stack, seed)
        return run.prove(jobs, wave), run.counts


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.chaos.streams", description=__doc__)
    parser.add_argument("--jobs", type=int, default=200)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    wrong, counts = prove(options.jobs, options.seed)
    print(", ".join(f"{what} {count}" for what, count in sorted(counts.items())))
    print(*wrong[:20] or [f"all {2 * options.jobs} readers have ended with their job's output"], sep="\n")
    return int(bool(wrong))


if __name__ == "__main__":
    sys.exit(main())
