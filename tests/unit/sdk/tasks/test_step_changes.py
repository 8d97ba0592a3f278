"""A replay restores what a step has changed, or stops where the body would miss it (rule J11)."""

from __future__ import annotations

import asyncio
from collections import Counter, OrderedDict, defaultdict, deque
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal
from functools import cached_property, lru_cache
from random import Random
from threading import Barrier, Lock
from types import SimpleNamespace

import msgspec
import pydantic
import pytest

from millpond._jobs.call import NULL, TaskCall
from millpond._jobs.history import Entry, JobHistory
from millpond._jobs.owner.commands import Store
from millpond.tasks import App, JobFailed, current
from millpond.tasks._rules import passes
from millpond.tasks._values.shape import decode_shape


@pytest.fixture
def app(millpond_tasks):
    return App("shop")


@pytest.fixture
def stored(monkeypatch):
    """The entries that passes have stored, as JSON."""
    written, ask = bytearray(), passes.ask

    async def noting(port, command):
        if isinstance(command, Store):
            written.extend(msgspec.json.encode(command.entries))
        return await ask(port, command)

    monkeypatch.setattr(passes, "ask", noting)
    return written


@dataclass
class Order:
    id: int = 1
    total: Decimal = Decimal(100)
    status: str = "new"
    lines: list = field(default_factory=list)

    def discount(self):
        self.total -= 10

    def number(self):
        self.status = f"number {self.id}"

    def pay(self):
        self.status = "paid"


class Patch(pydantic.BaseModel, extra="allow"):
    name: str | None = None
    email: str | None = None


class Point(msgspec.Struct):
    x: int = 0


class Cart:
    def __init__(self):
        self.total, self.items, self.note = 0, [], ""

    def add(self, item):
        self.total += 5
        self.items.append(item)

    def close(self):
        self.note = "closed"

    def ask(self):
        self.items.append({"role": "user"})

    @cached_property
    def label(self):
        return "cart"

    def __repr__(self):
        return repr((self.total, self.items, self.note))


def passes_of(app, make, change, look=repr):
    """Return what each pass sees in an object that a step has changed."""
    seen, runs = [], []

    @app.task(retries=0)
    def body() -> None:
        value = make()
        current().step("change", lambda: (runs.append(1), change(value))[0])
        seen.append(look(value))
        current().sleep("nap", 60)

    body.enqueue().result()
    assert runs == [1]
    return seen


CHANGES = {
    "append": (lambda: [1], lambda it: it.append({"at": datetime(2027, 1, 5, tzinfo=UTC)})),
    "sort": (lambda: [3, "b", 1, "a"], lambda it: it.sort(key=str)),
    "pop": (lambda: deque(range(9)), deque.popleft),
    "clear": (lambda: {"a": [1]}, dict.clear),
    "keys": (lambda: {(1, 2): 1, 3: 4}, lambda it: it.update({(1, 2): Decimal(5), 9: it.pop(3)})),
    "order": (lambda: OrderedDict(a=1, b=2), lambda it: it.move_to_end("a")),
    "counter": (Counter, lambda it: it.update("aab")),
    "defaultdict": (lambda: defaultdict(list), lambda it: it["a"].append(1)),
    "set": (lambda: {1, 2}, lambda it: it.symmetric_difference_update({2, 3})),
    "bytes": (lambda: bytearray(b"a"), lambda it: it.extend(b"b")),
    "row 700": (lambda: [{"id": at} for at in range(800)], lambda it: it[700].update(sold=True)),
    "dataclass": (lambda: (1, Order()), lambda it: it[1].pay()),
    "model": (Patch, lambda it: (setattr(it, "name", "Ann"), setattr(it, "age", 3))),
    "struct": (Point, lambda it: setattr(it, "x", 4)),
    "record": (lambda: SimpleNamespace(a=1), lambda it: (setattr(it, "b", "text"), delattr(it, "a"))),
    "object": (Cart, lambda it: it.add(7)),
}


@pytest.mark.parametrize(("make", "change"), CHANGES.values(), ids=CHANGES)
def test_a_replay_sees_what_the_step_has_changed(app, make, change):
    expected = make()
    change(expected)
    assert passes_of(app, make, change) == [repr(expected)] * 2 != [repr(make())] * 2


@pytest.mark.parametrize("seed", range(30))
def test_a_replay_sees_random_changes_of_nested_containers(app, seed):
    def containers(value):
        parts = value.values() if isinstance(value, dict) else value
        return [value, *(it for part in parts if isinstance(part, list | dict) for it in containers(part))]

    def change(root, random):
        for _ in range(6):
            holder = random.choice(containers(root))
            part = random.choice([1, "a", [], {}, [2, {"b": 3}]])
            if holder and random.random() < 0.4:  # the part moves to another place
                part = holder.pop(
                    random.choice(range(len(holder)) if isinstance(holder, list) else [*holder])
                )
                holder = random.choice(containers(root))
            if isinstance(holder, list):
                holder.insert(random.randint(0, len(holder)), part)
            else:
                holder[random.choice("abc")] = part
        return root

    first, second = passes_of(app, lambda: change([], Random(seed)), lambda it: change(it, Random(-seed)))
    assert first == second


def test_a_replay_keeps_the_identity_of_parts_and_the_fields_that_were_set(app):
    def make():
        rows = [{"id": 2}, {"id": 1}]
        return rows, rows[0], Patch()

    def change(value):
        value[0].sort(key=str)
        value[2].name = "Ann"

    seen = passes_of(app, make, change, lambda it: (it[0][1] is it[1], it[2].model_fields_set))
    assert seen == [(True, {"name"})] * 2


def test_a_step_may_return_what_it_has_changed_and_assign_a_captured_variable(app):
    def pay(order: Order) -> Order:
        order.pay()
        return order

    @app.task
    def body(order: Order) -> list:
        tries = 0

        def count():
            nonlocal tries
            tries += 1

        paid = current().step("pay", pay, order)
        assert paid is order
        current().step("discount", order.discount)
        current().step("count", count)
        current().sleep("nap", 60)
        return [paid.status, order.status, int(order.total), tries]

    assert body.enqueue(Order()).result() == ["paid", "paid", 90, 1]


@pytest.mark.parametrize("end", ["error", "timeout"])
def test_the_changes_of_a_step_that_fails_or_is_cancelled_are_restored(app, end):
    async def collect(rows):
        rows.append(1)
        await asyncio.sleep(60 if end == "timeout" else 0)
        raise ConnectionError

    @app.task
    async def body() -> list[int]:
        rows = []
        with suppress(OSError):
            async with asyncio.timeout(0.05):
                await current().astep("collect", collect, rows)
        await current().asleep("nap", 60)
        return rows

    assert body.enqueue().result() == [1]


def test_parallel_steps_and_their_branches_may_change_one_object(app):
    seen = []

    async def work(state, number):
        await asyncio.sleep(0.01 * (3 - number))
        state["log"].append(number)
        state["steps"] += 1

    @app.task
    async def body() -> None:
        async def branch(number):
            await current().astep(f"work {number}", work, state, number)
            state["log"].append(f"after {number}")
            state["branches"] += 1

        state = {"log": [], "steps": 0, "branches": 0}
        await asyncio.gather(*map(branch, range(3)))
        seen.append(state)
        await current().asleep("nap", 60)

    body.enqueue().result()
    assert seen[0] == seen[1]
    assert (len(seen[1]["log"]), seen[1]["steps"], seen[1]["branches"]) == (6, 3, 3)


@pytest.mark.parametrize("seed", [*range(30), 171, 248])
def test_parallel_steps_that_fail_lose_no_count(app, seed):
    random = Random(seed)
    failures = [random.choice([0, 0, 1, 2]) for _ in range(4)]
    expected, width = [4, sum(failures), [0, 1, 2, 3]], random.randint(2, 4)

    async def work(counts, number):
        for _ in range(random.choice([0, 1, 30])):
            await asyncio.sleep(0)
        if failures[number]:
            failures[number] -= 1
            counts["errors"] += 1
            raise ConnectionError
        counts["done"] += 1
        counts["rows"].append(number)

    @app.task
    async def body() -> list:
        async def branch(number):
            async with limit:
                await current().using(retries=[1 + number % 2, 1]).astep(f"{number}", work, counts, number)

        counts, limit = {"done": 0, "errors": 0, "rows": []}, asyncio.Semaphore(width)
        await asyncio.gather(*map(branch, range(4)))
        await current().asleep("nap", 60)
        return [counts["done"], counts["errors"], sorted(counts["rows"])]

    assert body.enqueue().result() == expected


def test_a_thread_may_change_what_the_step_of_another_only_reads(app):
    together = Barrier(2, timeout=10)

    def work(job, totals, number):
        job.step(f"add {number}", wait, totals, number)
        totals[number] = 1
        if not number and not job.is_replaying:
            together.wait()

    def wait(_totals, number):
        together.wait()
        if number:
            together.wait()

    @app.task
    def body() -> int:
        job, totals = current(), {}
        with ThreadPoolExecutor(2) as pool:
            list(pool.map(lambda number: work(job, totals, number), range(2)))
        current().sleep("nap", 60)
        return totals[0] + totals[1]

    assert body.enqueue().result() == 2


NOT_STORED = {
    "no JSON form": (dict, lambda it: it.update(lock=Lock()), lambda it: it["lock"].locked()),
    "too large": (
        lambda: {"rows": []},
        lambda it: it["rows"].append("x" * 10**6),
        lambda it: len(it["rows"]),
    ),
    "string": (Cart, lambda it: setattr(it, "note", "gift"), lambda it: it.note.upper()),
    "string in a formatted list": (Cart, lambda it: it.add(f"book {it.total}"), lambda it: f"{it.items}"),
}


@pytest.mark.parametrize(("make", "change", "use"), NOT_STORED.values(), ids=NOT_STORED)
def test_a_change_that_is_not_stored_stops_only_the_job_that_uses_it(app, make, change, use):
    runs = []

    @app.task
    def body(is_used: bool) -> None:
        value = make()
        current().step("change", lambda it: runs.append(change(it)), value)
        current().sleep("nap", 60)
        if is_used:
            use(value)

    body.enqueue(False).result()
    job = body.enqueue(True)
    for _ in range(2):  # a retry neither repeats the step nor goes on without its change
        with pytest.raises(JobFailed) as caught:
            job.result()
        job.retry()
    assert (caught.value.type, len(runs)) == ("InvalidRecord", 2)


@pytest.mark.parametrize("make", [Cart, Order])
def test_an_objects_own_method_may_not_lose_a_list_item_or_a_field(app, make):
    @app.task
    def body() -> str:
        value = make()
        current().step("change", value.ask if make is Cart else value.number)
        current().sleep("nap", 60)
        return value.items[0]["role"] if make is Cart else value.status.upper()

    with pytest.raises(JobFailed) as caught:
        body.enqueue().result()
    assert caught.value.type == "InvalidRecord"


def test_a_literal_of_an_objects_own_method_is_restored_without_being_stored(app, stored):
    @app.task
    def body() -> bool:
        cart = Cart()
        current().step("end", cart.close)
        current().sleep("nap", 60)
        return cart.note == "closed"

    assert body.enqueue().result()
    assert b"closed" not in stored


def test_a_literal_of_an_objects_method_is_restored_in_its_containers(app):
    class Client:
        def __init__(self):
            self.headers = {}

        def prepare(self):
            self.headers["Accept"] = "text/csv"

    assert (
        passes_of(app, Client, lambda it: it.prepare(), lambda it: it.headers["Accept"]) == ["text/csv"] * 2
    )


def test_an_objects_own_method_may_keep_its_argument(app):
    @app.task
    def body() -> str:
        cart = Cart()
        current().step("add", cart.add, "book")
        current().sleep("nap", 60)
        return repr(cart)

    assert body.enqueue().result() == "(5, ['book'], '')"


def test_an_array_is_restored_and_a_data_frame_stops_the_job_that_uses_it(app):
    np, pd = pytest.importorskip("numpy"), pytest.importorskip("pandas")
    assert passes_of(app, lambda: np.zeros(3), lambda it: it.fill(2), np.sum) == [6, 6]

    @app.task
    def report(how: str) -> int:
        frame = pd.DataFrame({"price": [1, 2], "name": ["a", "b"]})
        if how == "read":
            current().step("sum", lambda: int(frame.groupby("name").sum().price.sum()))
        else:
            current().step("tax", pd.DataFrame.insert, frame.copy() if how == "copy" else frame, 0, "tax", 1)
        current().sleep("nap", 60)
        return len(frame.columns)

    assert [report.enqueue(how).result() for how in ("read", "copy")] == [2, 2]
    with pytest.raises(JobFailed):
        report.enqueue("itself").result()


class Checkout:
    def __init__(self):
        self.payment, self.token, self.uses = None, None, 0

    def pay(self):
        self.payment = f"payment {self.uses}"

    def ship(self):
        return f"paid by {self.payment}"

    def post(self):
        if not self.uses:
            self.token = f"token {self.uses}"
        self.uses += 1
        return self.header

    @property
    def header(self):
        return len(self.token)


def test_a_string_that_a_method_only_assigns_is_no_renewal(app):
    @app.task
    def body(first: str, second: str) -> object:
        checkout = Checkout()
        current().step("first", getattr(checkout, first))
        current().sleep("nap", 60)
        return current().step("second", getattr(checkout, second))

    assert body.enqueue("post", "post").result() == 7
    with pytest.raises(JobFailed) as caught:
        body.enqueue("pay", "ship").result()
    assert caught.value.type == "InvalidRecord"


class Portal:
    def __init__(self):
        self.session = None

    def log_in(self):
        self.session = Order(status=f"s3cr3t {id(self)}")

    def fetch(self):
        return self.session.id


def test_a_login_runs_outside_steps_since_a_replay_has_no_session_of_a_step(app, stored):
    @app.task
    def body(is_step: bool) -> int:
        portal = Portal()
        current().step("log in", portal.log_in) if is_step else portal.log_in()
        current().sleep("nap", 60)
        return current().step("fetch", portal.fetch)

    assert body.enqueue(False).result() == 1
    with pytest.raises(JobFailed) as caught:
        body.enqueue(True).result()
    assert caught.value.type == "InvalidRecord"
    assert b"s3cr3t" not in stored


class Bank:
    def __init__(self, attribute="token"):
        self.attribute, self.valid_until = attribute, 0
        setattr(self, attribute, None)

    def charge(self):
        if not self.valid_until:
            setattr(self, self.attribute, "s3cr3t")
            self.valid_until = 1
        return len(getattr(self, self.attribute))


@lru_cache
def bank():
    return Bank()


CLIENTS = {
    "own method": lambda: (Bank().charge,),
    "private token": lambda: (Bank("_token").charge,),
    "cached argument": lambda: (Bank.charge, bank()),
}


@pytest.mark.parametrize("make", CLIENTS.values(), ids=CLIENTS)
def test_a_client_renews_its_token_and_that_is_not_stored(app, stored, make):
    @app.task
    def body() -> int:
        bank.cache_clear()  # as in a new process
        call = make()
        current().step("charge", *call)
        current().sleep("nap", 60)
        return current().step("again", *call)

    assert body.enqueue().result() == 6
    assert b"charge" in stored
    assert b"s3cr3t" not in stored


EVENTS, SETTINGS = [], SimpleNamespace(tokens={})


def test_a_global_object_or_a_cached_attribute_is_left_alone(app, stored):
    @app.task
    def body() -> str:
        EVENTS.clear()
        SETTINGS.tokens.clear()
        cart = Cart()
        current().step("note", EVENTS.append, "s3cr3t")
        current().step("log in", SETTINGS.tokens.update, bank="s3cr3t")
        current().step("label", lambda: len(cart.label))
        current().sleep("nap", 60)
        return f"{EVENTS} {SETTINGS.tokens} {cart.label}"

    assert body.enqueue().result() == "[] {} cart"
    assert b"s3cr3t" not in stored


def test_a_shared_object_does_not_get_a_change_twice(app):
    shared = {"tenants": {"ann": {"calls": 0, "log": []}}}

    def call(tenant):
        tenant["calls"] += 1
        tenant["log"].append(1)

    @app.task
    def body() -> None:
        current().step("call", call, shared["tenants"]["ann"])
        current().sleep("nap", 60)

    for job in [body.enqueue(), body.enqueue()]:
        job.result()
    assert shared["tenants"]["ann"] == {"calls": 2, "log": [1, 1]}


def test_a_deploy_that_moves_a_changed_argument_stops_the_job(app, millpond_tasks):
    before = []

    @app.task
    def body() -> None:
        current().step("pay", lambda *args: args[-1].pay(), *before, Order())
        current().wait("go")

    job = body.enqueue()
    millpond_tasks.drain()
    before.append(1)
    job.signal("go")
    millpond_tasks.drain()
    assert job.info().waits_for == "release"


def test_an_object_that_two_places_share_stays_one(app):
    def change(value):
        row = {"n": 0}
        value["rows"].append(row)
        value["index"] = {"new": row, "old": [value["order"]]}

    def look(value):
        return value["index"]["new"] is value["rows"][0], value["index"]["old"][0] is value["order"]

    assert passes_of(app, lambda: {"rows": [], "order": Order()}, change, look) == [(True, True)] * 2


def test_the_changes_of_failed_tries_outlast_the_wait_for_the_next(app):
    def work(errors):
        errors.append(len(errors))
        if len(errors) < 3:
            raise ConnectionError

    @app.task(retries=0)
    def body() -> list[int]:
        errors = []
        current().using(retries=[3600, 3600]).step("work", work, errors)
        current().sleep("nap", 60)
        return errors

    assert body.enqueue().result() == [0, 1, 2]


@pytest.mark.parametrize(
    ("deployed", "waits_for"), [({"status": "open"}, "signal"), ({"lines": [0]}, "release")]
)
def test_a_deploy_that_starts_with_other_values_loses_no_change(app, millpond_tasks, deployed, waits_for):
    start, seen = {}, []

    def fill(order):
        order.pay()
        order.lines.append(1)

    @app.task
    def body() -> None:
        order = Order(**deepcopy(start))
        current().step("fill", fill, order)
        seen.append((order.status, order.lines))
        current().sleep("nap", 60)
        current().wait("go")

    job = body.enqueue()
    millpond_tasks.drain()
    start |= deployed
    millpond_tasks.advance(60)
    millpond_tasks.drain()
    assert job.info().waits_for == waits_for
    assert seen == [("paid", [1])] * (2 if waits_for == "signal" else 1)


def test_half_of_a_clients_renewal_is_not_restored(app):
    @app.task
    def body() -> int:
        client = Bank("_token")
        current().step("charge", Bank.charge, client)
        current().sleep("nap", 60)
        return current().step("again", Bank.charge, client)

    with pytest.raises(JobFailed) as caught:
        body.enqueue().result()
    assert caught.value.type == "InvalidRecord"


def test_a_shape_that_feature_level_28_has_stored_inside_a_list_is_read():
    history = JobHistory(TaskCall("job", "task", "default", NULL, 0, 0))
    history.apply(Entry("pay", "done", 0, shape=msgspec.Raw(b'[{"type":"set"}]'), changes=msgspec.Raw(b"[]")))
    assert decode_shape(history.steps["pay"].shape).type == "set"
