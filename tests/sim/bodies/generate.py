"""Makes the body of a job from a seed.

In a *calm* body, no crash can change what happens, since it takes no time: rivals end at fixed moments, and a
timeout is far from the length of its steps. So its result can be compared with that of another run. A *wild*
body has timeouts at any moment and anything in a race, and only has to agree with itself. Some wild
bodies are cancelled gracefully at any moment, and then have to undo their steps.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass, field
from datetime import date, datetime
from decimal import Decimal
from random import Random
from typing import Any, NamedTuple
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

from tests.sim.bodies.deploys import Deploy, random_deploy


class Colour(enum.Enum):
    RED = "red"


@dataclass(frozen=True)
class Receipt:
    cents: Decimal
    notes: Any = None


@dataclass
class Event:
    """An ordinary event class, which makes its own ID."""

    name: str
    id: UUID = field(default_factory=uuid4)


class Declined(Exception):
    def __init__(self, code, *, owed):
        super().__init__(f"declined with {code}")
        self.owed = owed


VALUES = (
    None,
    7,
    "text",
    [1.5, {"a": True}],
    Decimal("25"),
    {7: 15},
    (1, b"\x00"),
    frozenset({3}),
    datetime(2027, 7, 1, tzinfo=ZoneInfo("Europe/Berlin")),
    [UUID(int=1), Colour.RED],
    Receipt(Decimal("4.90"), (date(2027, 1, 2),)),
)
ERRORS = (
    lambda: ValueError("wrong"),
    lambda: KeyError((1, Decimal(2))),
    lambda: FileNotFoundError(2, "No such file", "a.txt"),
    lambda: TimeoutError("of the function"),
    lambda: Declined(51, owed=Decimal("4.90")),
    lambda: ExceptionGroup("both", [OSError(5, "broken"), Declined(1, owed=None)]),
)
TIMEOUT_SECONDS = 5.0
RETRY_SECONDS = (3.0, 3.0)
CANCEL_NOTHING = (
    "shield",
    "wait",
    "poll with wait",
    "as_completed",
    "sleep",
    "poll with sleep",
    "rival",
    "look",
)
"""The ways in which a body finds out that a block is late, while that block goes on."""
DROPPING = ("race", "timeout", "beside", "first_error")
"""The kinds of nodes that do not raise the exception of each branch."""


class Node(NamedTuple):
    """`kind` names a method of the interpreter, and `parts` are sequences of nodes."""

    kind: str
    name: str
    parts: tuple[tuple[Node, ...], ...] = ()
    seconds: float = 0.0
    choice: Any = None
    how: str = ""


class Body(NamedTuple):
    nodes: tuple[Node, ...]
    is_async: bool
    is_calm: bool
    cancelled_at: float | None = None
    emits: bool = False
    in_helpers: frozenset[str] = frozenset()
    """The timeouts that are in helper functions."""
    stalls: bool = False
    deploy: Deploy | None = None
    permits: int = 0
    """How many branches of each `gather` a semaphore lets run at a time, if there is one."""
    shares_functions: bool = True
    """Whether the functions of all steps have the same name."""
    sends: dict[str, str] | None = None
    """The nodes before which the body enqueues a job without an ID, each with the method that does."""
    varying: frozenset[str] = frozenset()
    """Those sends whose argument differs in each pass. Each goes to a task of its own."""
    branches_vary: bool = False
    """Whether each branch gets a new random argument in each pass. The job may then stop."""
    has_free_threads: bool = False
    """Whether the operating system orders its threads, and not the seed."""


class _Generator:
    def __init__(self, random, *, is_calm, has_new_calls, polls_in_background):
        self.polls_in_background = polls_in_background
        self.random = random
        self.is_calm = is_calm
        self.has_new_calls = has_new_calls
        self.is_cancelled = not is_calm and has_new_calls and random.random() < 0.3
        self._nodes = 0
        self._nodes_max = random.choice([5, 10, 10, 30])

    def node(self, kind, **fields):
        self._nodes += 1
        return Node(kind, f"{kind} {self._nodes}", **fields)

    def seconds(self, most=4.0):
        return round(self.random.uniform(0.1, most), 3)

    def some(self, make, least=1, most=3):
        return tuple(make() for _ in range(self.random.randint(least, most)))

    def step(self, *, may_fail=True, seconds=None, hows=("coroutine", "thread")):
        fails = may_fail and self.random.random() < 0.25
        choice = ("error", self.random.randrange(len(ERRORS)))
        if not fails:
            choice = ("value", self.random.randrange(len(VALUES)))
        if seconds is None:
            seconds = (
                self.seconds() if self.is_calm or self.random.random() < 0.6 else self.random.choice([0, 1])
            )
        return self.node("step", seconds=seconds, choice=choice, how=self.random.choice(hows))

    def wait(self):
        kinds = ["sleep", "signal", "children"]
        kinds += ["message", "retried", "limited", "collect", "late_child"] * self.has_new_calls
        kind = self.random.choice(kinds)
        if kind in ("signal", "message"):
            how = self.random.choice(["early", "asked", "never"])
            return self.node(kind, seconds=self.seconds(), how=how)
        if kind in ("children", "collect"):
            return self.node(kind, choice=self.random.choices(range(8), k=self.random.randint(0, 4)))
        return self.node(kind, seconds=self.seconds(), choice=self.random.random() < 0.5)

    def caught(self, parts, handler):
        return self.node("attempt", parts=(parts, handler), choice=self.random.random() < 0.1)

    # --- coroutines -------------------------------------------------------------------------------------

    def sequence(self, depth, *, may_wait=True):
        return self.some(lambda: self.any_node(depth, may_wait=may_wait))

    def any_node(self, depth, *, may_wait):
        draw = self.random.random()
        if depth == 0 or draw < 0.3 or self._nodes > self._nodes_max:
            return self.wait() if may_wait and self.random.random() < 0.4 else self.step()
        inner = lambda: self.sequence(depth - 1, may_wait=may_wait)  # noqa: E731 - it is used in many places
        rival = (lambda: self.rival(may_wait=may_wait)) if self.is_calm else inner
        if self.is_cancelled and self.random.random() < 0.1:
            listening = (self.node("message", how="never"),)
            return self.node("beside", parts=(inner(), listening)) if may_wait else self.step()
        if self.is_cancelled and self.random.random() < 0.4:
            saga = lambda: (self.saga(inner(), may_wait=may_wait),)  # noqa: E731 - as above
            return (
                saga()[0]
                if draw < 0.6
                else self.node("first_error", parts=tuple(map(without_pauses, self.some(saga, 2))))
            )
        if draw < 0.5:
            return self.caught(inner(), inner())
        if draw < 0.62:
            drops_cancellation = self.is_cancelled and self.random.random() < 0.3
            return self.node("gather", parts=self.some(inner, 2), choice=drops_cancellation)
        if draw < 0.75:
            return self.caught((self.timeout(depth),), inner())
        kinds = ["race", "group", "in_order", *["first_error"] * (not self.is_calm)]
        kind, rivals = self.random.choice(kinds), tuple(map(without_pauses, self.some(rival, 2)))
        node = self.node(kind, parts=rivals, choice=self.random.random() < 0.5)
        return self.caught((node,), inner()) if self.random.random() < 0.7 else node

    def saga(self, work, *, may_wait):
        def undoing():
            is_sleep = may_wait and self.random.random() < 0.3
            return self.node("sleep", seconds=self.seconds()) if is_sleep else self.step(may_fail=False)

        how = self.random.choice(["", "", "in a task", "after the block"])
        return self.node("saga", parts=(work, self.some(undoing, 1, 2)), how=how)

    def rival(self, *, may_wait):
        """A branch of a calm body whose end has to be at the same moment in every run."""

        def one():
            if may_wait and self.random.random() < 0.3:
                return self.node("sleep", seconds=self.seconds())
            return self.step() if self.random.random() < 0.8 else self.caught((self.step(),), (self.step(),))

        return self.some(one)

    def timeout(self, depth):
        how = self.random.choice(["timeout", "timeout", "wait_for", *CANCEL_NOTHING])
        if not self.is_calm:  # the manual says not to wait in such a block
            seconds = self.random.choice([1.0, self.seconds(6.0)])
            block = self.sequence(depth - 1, may_wait=False)
            if how in CANCEL_NOTHING and not self.polls_in_background:
                block = without_polling(block)
            if how in ("timeout", "wait_for") and self.random.random() < 0.5:
                block += (self.node("pause", seconds=self.seconds() + 0.0025),)  # which ties with no step
            return self.node("timeout", parts=(block,), seconds=seconds, how=how)
        how = how.removeprefix("poll with ").replace(
            "sleep", "rival"
        )  # a crash changes how often a loop has to look
        steps = self.some(lambda: self.step(seconds=self.seconds(0.5)), 0)
        if self.random.random() < 0.7:
            steps += (self.step(may_fail=False, seconds=-2 * TIMEOUT_SECONDS),)
        return self.node("timeout", parts=(steps,), seconds=TIMEOUT_SECONDS, how=how)

    # --- plain functions --------------------------------------------------------------------------------

    def plain_sequence(self, depth, *, is_in_thread=False):
        def one():
            draw = self.random.random()
            inner = lambda: self.plain_sequence(depth - 1, is_in_thread=is_in_thread)  # noqa: E731 - as above
            if depth and draw < 0.3:
                return self.caught(inner(), inner())
            if depth and draw < 0.45 and not is_in_thread:
                threads = self.some(lambda: self.plain_sequence(depth - 1, is_in_thread=True), 2)
                return self.node("threads", parts=threads)
            wait = self.wait() if draw > (0.95 if is_in_thread else 0.7) else None
            return wait if wait and wait.kind != "limited" else self.step(seconds=0, hows=("thread",))

        return self.some(one)


def body_of(seed, *, is_calm=True, has_new_calls=True, has_sends=False):
    """`has_new_calls`: also use the calls that the legacy SDK lacks."""
    random = Random(seed)
    extras = Random(f"extras {seed}")  # of their own, so that a further one leaves each seed its nodes
    polls = has_new_calls and extras.random() < 0.5
    generator = _Generator(random, is_calm=is_calm, has_new_calls=has_new_calls, polls_in_background=polls)
    is_async = not is_calm or random.random() < 0.8
    nodes = generator.sequence(3) if is_async else generator.plain_sequence(3)
    if random.random() < 0.8:  # most bodies go on after an error, so that later passes have to repeat it
        last = generator.step(may_fail=False, seconds=0, hows=("thread",))
        nodes = (
            generator.caught(nodes, ())._replace(choice=False),
            generator.node("sleep", seconds=1.0),
            last,
        )
    cancelled_at = generator.seconds(8.0) if generator.is_cancelled else None
    emits = has_new_calls and random.random() < 0.5
    body = Body(nodes, is_async, is_calm, cancelled_at, emits)
    if has_sends:
        body = _with_sends(body, Random(f"sends {seed}"))
    return _with_extras(body, extras) if has_new_calls else body


def _with_extras(body, random):
    """A stall moves the ends of rivals, so a calm body has none. Some deploys only add steps to the body's
    own branch. The manual says not to add one beside a branch with timeouts that the body has left behind.
    """
    timeouts = [node.name for node in nodes_in(body.nodes) if node.kind == "timeout"]
    in_helpers = frozenset(name for name in timeouts if random.random() < 0.5)
    gathers = [node for node in nodes_in(body.nodes) if node.kind == "first_error"]
    leaves_timeouts = any(node.kind == "timeout" for node in nodes_in(gathers))
    places = [] if leaves_timeouts else _own_nodes(body.nodes)
    first_pass = random.randint(2, 5)
    deploy = Deploy(first_pass, {node.name: "step" for node in places if random.random() < 0.4}, {})
    stalls = not body.is_calm and random.random() < 0.4
    if random.random() >= 0.4:
        deploy = random_deploy(body, random) if random.random() < 0.75 and not leaves_timeouts else None
        body = body._replace(permits=random.choice([0, 0, 1, 2]), shares_functions=random.random() < 0.3)
    return body._replace(in_helpers=in_helpers, stalls=stalls, deploy=deploy)


def _with_sends(body, random):
    """The manual says not to race a step against work outside steps, which `aenqueue` is."""
    rivals = (node for node in nodes_in(body.nodes) if node.kind in (*DROPPING, "group", "in_order"))
    in_races = {it.name for node in rivals for part in node.parts for it in nodes_in(part)}
    share = random.choice([0.2, 0.5])
    sends = {}
    for node in nodes_in(body.nodes):
        may_await = body.is_async and node.name not in in_races
        if random.random() < share:
            sends[node.name] = random.choice(["enqueue", "enqueue_many", *["aenqueue"] * 2 * may_await])
    return body._replace(sends=sends, varying=frozenset(name for name in sends if random.random() < 0.4))


def _own_nodes(nodes):
    """Yield the nodes that the body's own branch begins outside any timeout."""
    for node in nodes:
        yield node
        for part in node.parts if node.kind == "attempt" else ():
            yield from _own_nodes(part)


def without_pauses(nodes):
    """The manual says not to race a step against work outside steps."""
    kept = (node for node in nodes if node.kind != "pause")
    return tuple(node._replace(parts=tuple(map(without_pauses, node.parts))) for node in kept)


def without_polling(nodes):
    """Let nested timeouts wait where they would sleep."""
    return tuple(
        node._replace(
            parts=tuple(map(without_polling, node.parts)),
            how=node.how.replace("sleep", "wait") if node.kind == "timeout" else node.how,
        )
        for node in nodes
    )


def nodes_in(nodes):
    for node in nodes:
        yield node
        for part in node.parts:
            yield from nodes_in(part)


def forward_steps(body):
    """Return the steps that must not begin after a JobCancelled. A timeout may swallow that."""
    nodes = list(nodes_in(body.nodes))
    if any(node.kind == "timeout" for node in nodes):
        return set()
    handlers = (node.parts[1] for node in nodes if node.kind in ("saga", "attempt"))
    undoing = {it.name for handler in handlers for it in nodes_in(handler)}
    return {node.name for node in nodes} - undoing


def failure_handlers(body):
    """Return the nodes in the `except` blocks of failures."""
    attempts = (node for node in nodes_in(body.nodes) if node.kind == "attempt")
    return {it.name for node in attempts for it in nodes_in(node.parts[1])}


def may_drop_cancellation(body):
    """Whether the body may go on although one of its branches has ended with JobCancelled."""
    return any(
        node.choice if node.kind == "gather" else node.kind in DROPPING for node in nodes_in(body.nodes)
    )
