"""Orders with steps, while workers, signalling callers and brokers are killed, and a release adds and
reorders steps: `python -m tests.chaos.orders --orders 1000`.

With `--restore`, a backup is made under load, and later replaces the cluster.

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
from contextlib import ExitStack, suppress
from itertools import count
from pathlib import Path

from millpond.errors import MillpondError
from millpond.tasks import App, current
from millpond.testing import LocalCluster

app = App("orders")
STEPS = {"old": ("charge", "reserve"), "new": ("check", "reserve", "charge")}
END_SECONDS = 900
BACKING_UP, RESTORED = ["cluster", "-", "backup"], ["cluster", "-", "restored"]
PROGRAMS = ("worker 0", "caller 0", "worker 1", "caller 1")


def note(*words):
    with Path(os.environ["ORDERS_FILE"]).open("a") as file:
        file.write(f"{' '.join(map(str, words))}\n")


def notes():
    return [line.split() for line in Path(os.environ["ORDERS_FILE"]).read_text().splitlines()]


def lasting_notes():
    """Leave out what happened between the start of the backup and its restore. The backup may lack it."""
    found = notes()
    if RESTORED not in found:
        return found
    return found[: found.index(BACKING_UP)] + found[found.index(RESTORED) :]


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


def enqueue(orders):
    with ThreadPoolExecutor(20) as threads:
        list(threads.map(lambda at: fulfil.using(id=f"order-{at}").enqueue(at), orders))


def approve(orders):
    """A signal that nobody has acknowledged is sent again, with another value."""
    answered = {int(it[1]) for it in lasting_notes() if it[0] == "signalled"}

    def send(order):
        while True:
            with suppress(MillpondError):
                counts = app.job(f"order-{order}").signal("approved", str(os.getpid()))
                return note("signalled", order, os.getpid(), counts)
            with suppress(MillpondError):
                if app.job(f"order-{order}").info().is_final:
                    return note("signalled", order, os.getpid(), False)
            time.sleep(0.2)

    with ThreadPoolExecutor(16) as threads:
        list(threads.map(send, sorted(set(orders) - answered)))


def wrong(results):
    stored, found = {}, []
    for what, order, name, *rest in lasting_notes():
        if what == "ran" and (order, name) in stored:
            found.append(f"order {order}: the stored step {name} ran again")
        elif what == "stored" and stored.setdefault((order, name), rest) != rest:
            found.append(f"order {order}: {name} has two outcomes")
        elif what == "signalled" and (results[int(order)] == name) != (rest == ["True"]):
            found.append(f"order {order}: the signal of {name} was answered with {rest}")
    return found


class Run:
    def __init__(self, stack, options):
        self._stack, self._options, self._count = stack, options, options.orders
        self._draw = random.Random(options.seed)
        self._directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self._processes, self._kills = {}, Counter()
        os.environ["ORDERS_FILE"] = str(self._directory / "notes")
        note("cluster", "-", "start")
        self._start_cluster()
        stack.callback(app.close)
        stack.callback(self._kill_programs)

    def _start_cluster(self):
        self._cluster = self._stack.enter_context(LocalCluster(brokers=3))
        os.environ["MILLPOND_BOOTSTRAP"] = self._cluster.bootstrap

    def _spawn(self, *words):
        is_new = 3 * sum(it[0] == "signalled" for it in notes()) > self._count
        variables = os.environ | {"RELEASE": "new" if is_new else "old"}
        return subprocess.Popen([sys.executable, "-m", *words], env=variables, stderr=subprocess.DEVNULL)

    def _start(self, name):
        kind, number = name.split()
        words = ["millpond", "tasks", "run", "tests.chaos.orders:app", "--log-level", "error"]
        if kind == "caller":
            words = ["tests.chaos.orders", "--orders", str(self._count), "--approve", number]
        self._processes[name] = self._spawn(*words)

    def _kill_programs(self):
        for process in self._processes.values():
            process.kill()
            process.wait()

    def _is_over(self):
        return len({it[1] for it in notes() if it[2] == "confirm"}) == self._count

    def _await_work(self):
        """A kill has to hit processes at work."""
        first, latest = len(notes()), time.monotonic() + 30
        while len(notes()) < first + self._count and time.monotonic() < latest and not self._is_over():
            time.sleep(self._draw.uniform(0.2, 1))

    def _kill(self, victim):
        self._kills[victim.split()[0]] += 1
        if victim == "broker":
            self._cluster.kill(broker := self._draw.randrange(3))
            self._cluster.restart(broker)
        else:
            self._processes[victim].kill()
            self._processes[victim].wait()
            self._start(victim)

    def _back_up_and_restore(self):
        def run(command):
            words = [sys.executable, "-m", "millpond", command, str(self._directory / "backup")]
            subprocess.run(words, check=True, stdout=subprocess.DEVNULL)

        note(*BACKING_UP)
        run("backup")
        self._kill_programs()
        for broker in range(3):
            self._cluster.kill(broker)
        self._start_cluster()
        run("restore")
        note(*RESTORED)
        self._kills["cluster"] += 1
        for name in PROGRAMS:
            self._start(name)

    def _enqueue(self):
        enqueue(range(self._count))
        app.close()  # a restore changes the cluster

    def prove(self):
        self._enqueue()
        for name in PROGRAMS:
            self._start(name)
        until = time.monotonic() + END_SECONDS
        for round_ in count():
            for turn, victim in enumerate(self._draw.sample([*PROGRAMS, "broker"], 5)):
                self._await_work()
                if self._options.restore and (round_, turn) == (0, 4):
                    self._back_up_and_restore()
                self._kill(victim)
            if self._is_over() or time.monotonic() >= until:
                break

        results = [app.job(f"order-{at}").result(120) for at in range(self._count)]
        for name in ("caller 0", "caller 1"):
            self._processes[name].wait(120)
        runs = Counter((it[1], it[2]) for it in lasting_notes() if it[0] == "ran")
        print(
            f"all {self._count:,} orders are done; kills: {dict(self._kills)}; {len(runs):,} steps,", end=" "
        )
        print(f"of which {sum(n > 1 for n in runs.values())} ran again before they were stored", end=", ")
        print(f"and {sum(name == 'check' for _, name in runs)} were new")
        return wrong(results)


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.chaos.orders", description=__doc__)
    parser.add_argument("--orders", type=int, default=1000)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--restore", action="store_true", help="replace the cluster by a backup of it")
    parser.add_argument("--approve", type=int, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.approve is not None:
        return approve(range(options.approve, options.orders, 2))
    with ExitStack() as stack:
        found = Run(stack, options).prove()
    print(*found[:20] or ["no stored step ran again, and no acknowledged signal was lost"], sep="\n")
    return int(bool(found))


if __name__ == "__main__":
    sys.exit(main())
