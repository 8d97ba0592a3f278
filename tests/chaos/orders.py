"""Orders with steps, while workers, signalling callers and brokers are killed, and a release adds and
reorders steps: `python -m tests.chaos.orders --orders 1000`.

Each process appends what it does to one file, whose order the judge takes for the order of time.
"""

from __future__ import annotations

import argparse
import os
import random
import subprocess
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from millpond.errors import MillpondError
from millpond.tasks import App, current
from millpond.testing import LocalCluster

app = App("orders")
STEPS = {"old": ("charge", "reserve"), "new": ("check", "reserve", "charge")}
END_SECONDS = 900


def note(*words):
    with Path(os.environ["ORDERS_FILE"]).open("a") as file:
        file.write(f"{' '.join(map(str, words))}\n")


def notes():
    return [line.split() for line in Path(os.environ["ORDERS_FILE"]).read_text().splitlines()]


def work(order: int, name: str) -> int:
    note("ran", order, name)
    return os.getpid()


def step(order, name):
    note("stored", order, name, current().step(name, work, order, name))


@app.task(name="ship", retries=[0.1] * 20)
def ship(order: int) -> str:
    step(order, "label")
    return current().id


@app.task(name="fulfil", retries=[0.1] * 20)
def fulfil(order: int) -> str:
    job = current()
    for name in STEPS[os.environ["RELEASE"]]:
        step(order, name)
    job.sleep("cool off", 1)
    approver = job.wait("approved", str)
    note("stored", order, "child", job.call("ship", ship.later(order)))
    step(order, "confirm")
    return approver


def approve(count):
    """A signal that nobody has acknowledged is sent again, with another value."""
    answered = {int(it[1]) for it in notes() if it[0] == "signalled"}

    def send(order):
        while True:
            with suppress(MillpondError):
                counts = app.job(f"order-{order}").signal("approved", str(os.getpid()))
                return note("signalled", order, os.getpid(), counts)
            with suppress(MillpondError):
                if app.job(f"order-{order}").info().is_final:
                    return note("signalled", order, os.getpid(), False)

    with ThreadPoolExecutor(16) as threads:
        list(threads.map(send, sorted(set(range(count)) - answered)))


def wrong(results):
    stored, found = {}, []
    for what, order, name, *rest in notes():
        if what == "ran" and (order, name) in stored:
            found.append(f"order {order}: the stored step {name} ran again")
        elif what == "stored" and stored.setdefault((order, name), rest) != rest:
            found.append(f"order {order}: {name} has two outcomes")
        elif what == "signalled" and (results[int(order)] == name) != (rest == ["True"]):
            found.append(f"order {order}: the signal of {name} was answered with {rest}")
    return found


def prove(cluster, count, draw):
    processes, kills = {}, Counter()

    def is_over():
        return len({it[1] for it in notes() if it[2] == "confirm"}) == count

    def start(name):
        is_new = 3 * sum(it[0] == "signalled" for it in notes()) > count
        words = ["millpond", "tasks", "run", "tests.chaos.orders:app", "--log-level", "error"]
        words = words if "worker" in name else ["tests.chaos.orders", "--approve", "--orders", str(count)]
        variables = os.environ | {"RELEASE": "new" if is_new else "old"}
        processes[name] = subprocess.Popen(
            [sys.executable, "-m", *words], env=variables, stderr=subprocess.DEVNULL
        )

    with ThreadPoolExecutor(20) as threads:
        jobs = list(threads.map(lambda at: fulfil.using(id=f"order-{at}").enqueue(at), range(count)))
    try:
        for name in (names := ("worker 1", "worker 2", "caller")):
            start(name)
        until = time.monotonic() + END_SECONDS
        while not is_over() and time.monotonic() < until:
            for victim in draw.sample([*names, "broker"], 4):
                first, latest = len(notes()), time.monotonic() + 30
                while len(notes()) < first + count and time.monotonic() < latest and not is_over():
                    time.sleep(draw.uniform(0.2, 1))  # a kill has to hit processes at work
                kills[victim.split()[0]] += 1
                if victim == "broker":
                    cluster.kill(broker := draw.randrange(3))
                    cluster.restart(broker)
                else:
                    processes[victim].kill()
                    processes[victim].wait()
                    start(victim)
        results = [job.result(120) for job in jobs]
        processes["caller"].wait(120)
    finally:
        for process in processes.values():
            process.kill()
            process.wait()
    runs = Counter((it[1], it[2]) for it in notes() if it[0] == "ran")
    print(f"all {count:,} orders are done; kills: {dict(kills)}; {len(runs):,} steps,", end=" ")
    print(f"of which {sum(n > 1 for n in runs.values())} ran again before they were stored", end=", ")
    print(f"and {sum(name == 'check' for _, name in runs)} were new")
    return wrong(results)


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.chaos.orders", description=__doc__)
    parser.add_argument("--orders", type=int, default=1000)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--approve", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.approve:
        return approve(options.orders)
    with tempfile.NamedTemporaryFile() as file, LocalCluster(brokers=3) as cluster:
        os.environ |= {"ORDERS_FILE": file.name, "MILLPOND_BOOTSTRAP": cluster.bootstrap}
        try:
            found = prove(cluster, options.orders, random.Random(options.seed))
        finally:
            app.close()
    print(*found[:20] or ["no stored step ran again, and no acknowledged signal was lost"], sep="\n")
    return int(bool(found))


if __name__ == "__main__":
    sys.exit(main())
