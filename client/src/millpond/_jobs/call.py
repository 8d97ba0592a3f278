"""The message of a job (`TaskCall`), and the description of a task from which it is made (`TaskInfo`).

Both are stored as JSON. Readers ignore fields that they do not know, so new fields need defaults.

`tasks.task` and `tasks.admin` make calls with `call_of`, and `tasks.dispatch` decodes them in a worker.
Nearly every module of this package reads them.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from string import Formatter
from typing import Any, Final, Literal

from msgspec import Raw, Struct, json
from msgspec.structs import replace

from millpond._jobs.sizes import ADVICE, VALUE_BYTES_MAX
from millpond.wire.companions import Priority, companion
from millpond.wire.durations import Duration, delay_ms, ttl_ms
from millpond.wire.errors import InvalidArguments, InvalidConfig, InvalidRequest
from millpond.wire.fair import FAIR
from millpond.wire.jobs import OWNED_VERSION
from millpond.wire.schedules import AHEAD_MS_MAX
from millpond.wire.timestamps import milliseconds

NAME_CHARACTERS_MAX: Final = 120
"""The longest name of a task. With those of its app and its queue, it has to fit the name of a topic."""
ID_CHARACTERS_MAX: Final = 200
NULL: Final = Raw(b"null")
"""JSON's null, which stands for a value that is absent or was left out."""
ALL_ARGUMENTS: Final = "*"
"""The template that stands for all arguments of a call."""
LABEL_CHARACTERS_MAX: Final = 1000
"""How much of an order value is stored to show that it is paused. The value can be as long as arguments."""

_TIME_MS_MAX: Final = 10**17
_QUEUE_NAME: Final = re.compile(r"[A-Za-z0-9_-]{1,50}")
_LANE: Final = re.compile(rf"{_QUEUE_NAME.pattern}(\.task-[A-Za-z0-9_-]{{1,{NAME_CHARACTERS_MAX}}})?")
_OWNED: Final = "*"
"""Begins the token inside an owned message. The status has the token without this prefix."""
_FIELD: Final = re.compile(r"\w+(\.\w+)*")


class Claim(Struct, frozen=True, omit_defaults=True):
    """The condition on which a legacy SDK lets a message count: the versions of keys that its sender saw.

    The message of an owned job has a claim that never holds, which marks it as owned (rule J9).
    """

    version: int
    """The version of the job's status."""
    key_version: int | None = None
    """The version of the job's unique key. None if the message does not take that key."""
    is_retry: bool = False
    """Whether the job keeps its earlier attempts and errors."""


class Member(Struct, frozen=True, omit_defaults=True):
    """A job's place in a batch that has a continuation. The batch has the id of that continuation."""

    batch: str
    index: int
    size: int
    collects: bool = False
    """Whether the member counts as finished however it ends, and not only when it is done."""
    is_watched: bool = False
    """Whether the member's owner reports its end. For a legacy SDK's batch, its worker counts it."""


ALL_WAKES: Final = 1 << 62
"""A count of wake-ups above any real one. As a pause's `seen`, it keeps a signal that came earlier from
ending a snooze.
"""


class Pause(Struct, frozen=True, omit_defaults=True):
    """The step in which a suspended job waits."""

    kind: str
    name: str
    until_ms: int | None
    """When the step's sleep ends, or its wait times out."""
    wake_ms: int
    """When the next pass begins at the latest. 0: only when something wakes the job."""
    seen: int
    """The job's `Page.wakes` when the pass decided to wait. If the owner has counted more by the time that it
    gets this pause, the pass has missed something, and the job continues at once.
    """
    writer: str | None = None
    """Nothing reads it. Always pass "": processes of feature level 28 cannot decode a pause without it."""
    channels: tuple[str, ...] = ()
    """A message on one of these channels wakes the job."""
    has_threads: bool = False
    """Whether a thread of the body came to a step after the pass had decided to wait."""
    failures: int = 0
    """How many failed attempts still count towards the task's retries. A wait starts that count again, except
    the wait between two tries of a step's function.
    """
    timers: tuple[tuple[int, int], ...] = ()
    """The job's timed waits, each as (start, length) in ms. Of waits that began together, only the shortest
    is listed. The owner needs them after a clock was ahead (rule S5).
    """


class Origin(Struct, frozen=True):
    """The task that started a job, and a digest of its arguments, which is empty if they are unknown."""

    task: str
    digest: str


class TaskCall(Struct, frozen=True, omit_defaults=True):
    """One call of a task, as the message in its queue. Times are in ms since 1970."""

    id: str
    task: str
    lane: str
    """The name of the queue; for a task with a rate, followed by `.task-` and the task's name."""
    arguments: Raw
    """A JSON object, by the names of the parameters."""
    enqueued_ms: int
    keep_ms: int
    """How long the job can be looked up after it has ended."""
    kind: Literal["job", "tick", "reminder", "watch"] = "job"
    """A tick makes a job of a periodic task. Only legacy SDKs send reminders and watches."""
    token: str = ""
    """The key of the message, if the job can have several messages. Only the message whose token the job's
    status names counts. It is empty for a plain job, whose message has the job's id as its key.
    """
    due_ms: int | None = None
    expires_ms: int | None = None
    priority: Priority = "normal"
    key: str = ""
    """A digest of what makes the job unique, or of what it is debounced by."""
    former_keys: tuple[str, ...] = ()
    """The `key` under each alias of the task, since a job from before the task's renaming may
    be unfinished.
    """
    is_unique: bool = False
    is_debounced: bool = False
    claim: Claim | None = None
    former_due_ms: int = 0
    """When the last of the job's earlier messages is due. The status is kept beyond this time, so that a
    message that is still scheduled finds it and does not run.
    """
    member: Member | None = None
    batch_size: int | None = None
    """For a continuation: the number of jobs that it waits for."""
    notes: dict[str, Any] = {}
    """What an adapter, such as the one for `django.tasks`, has to know about the call."""
    is_strict: bool = False
    """Whether a worker has to know each field of the arguments. Earlier SDKs did not ask for that."""
    fair: str = ""
    """A digest of the values that the task's `fair` template names. Jobs with different digests take turns in
    their queue. Equal values give the same digest in all tasks.
    """
    is_fixed: bool = False
    """Whether `debounce` must not replace the job, because it is a member of a batch."""
    is_resumed: bool = False
    """Whether an earlier message of the job has begun its steps."""
    planned_ms: int | None = None
    """For a resumed job: the `due_ms` of its first message."""
    pause: Pause | None = None
    """The step in which the job waits, while it is suspended."""
    has_threads: bool = False
    """Whether a pause of the job has had `has_threads`. Its passes then give their threads more time."""
    failures: int = 0
    """The `failures` of the job's latest pause. The queue counts only the attempts of this message."""
    retries: tuple[float, ...] | None = None
    """For a child: the seconds before each retry, if its parent has chosen them in place of the task's."""
    is_for_date: bool = False
    """Whether `due_ms` is a date that the caller has named, and not the end of a delay."""
    waited_ms: int | None = None
    """For a pass after a clock was ahead: the least time that the waits begun by that clock have lasted."""
    shape: Raw = NULL
    """What the JSON of `arguments` does not say, such as which fields of a model were set."""
    aliases: tuple[str, ...] | None = None
    """The aliases of the task that started the job (rule J17). None: unknown, since an older version has
    written or rewritten the call.
    """
    origin: Origin | None = None
    """How the job started, once a new run has replaced `task` and `arguments`."""
    defaulted: tuple[str, ...] = ()
    """For a chosen id: the arguments that equal their defaults, so that a repeat may leave them out."""
    order: str = ""
    """A digest of the job's order value. Equal values give the same digest in all tasks (rule J21)."""
    lenders: dict[str, str] = {}
    """For a child: the `order` of each job that waits for it, directly or not, with the nearest such job."""
    parent_run: str = ""
    """For a child: the run of its parent, whose history may expire long before the child (rule J29)."""
    follows: str = ""
    """An earlier job with the same unique key. This job waits while that one undoes steps (rule J5)."""
    schedule: str = ""
    """For a periodic run that takes turns with others: the name of its schedule (rule J27)."""
    pause_label: str | None = None
    """With `on_failed="pause"`: the order value that the job's failure pauses, as it is shown (rule J28)."""
    is_chained: bool = False
    """Whether a job of the same task has enqueued this one."""
    is_follow_up: bool = False
    """Whether a running job has enqueued this one, so that its message may use a disk's reserve. Brokers look
    for this field at the end of a message, so it has to stay the last field.
    """

    @property
    def holds_order(self) -> bool:
        """Whether the running job, or a job that waits for it, holds an order value."""
        return bool(self.order or self.lenders)

    @property
    def message_key(self) -> str:
        """The key of the message in its queue."""
        return self.token or self.id

    @property
    def needs_owner(self) -> bool:
        """Whether the job is never plain, so that only its owner can enqueue it."""
        return bool(self.key or self.order)

    @property
    def is_owned(self) -> bool:
        """Whether an owner has produced this message."""
        return self.claim is not None and self.claim.version == OWNED_VERSION

    @property
    def last_due_ms(self) -> int:
        """When the last of the job's messages so far is due."""
        return max(self.due_ms or 0, self.former_due_ms)

    @property
    def first_due_ms(self) -> int | None:
        """When the job was planned to begin."""
        if self.is_resumed:
            return self.planned_ms
        return self.due_ms

    @property
    def runnable_ms(self) -> int:
        """From when this message may run: when it is due, but not before it was enqueued."""
        return max(self.enqueued_ms, self.due_ms or 0)

    @property
    def has_relative_delay(self) -> bool:
        """Whether `due_ms`, if there is one, is the end of a duration, and not a date that the caller has
        named.
        """
        return self.is_resumed or not self.is_for_date

    @property
    def is_continuation(self) -> bool:
        """Whether the job runs after the members of a batch."""
        return self.batch_size is not None

    @property
    def queue(self) -> str:
        return queue_of(self.lane)


class Parameter(Struct, frozen=True, omit_defaults=True):
    """A parameter of a task, as listed in `TaskInfo`.

    `*args` is a single parameter that takes a JSON array, and `**kwargs` is one that takes a JSON object.
    """

    name: str
    annotation: str = ""
    is_required: bool = False
    default: Any = None
    """The default as a JSON value, or `None` if it cannot be represented in JSON."""


class TaskInfo(Struct, frozen=True, kw_only=True):
    """A task's name, parameters and options, as declared by workers.

    The fields correspond to the options of `App.task`. `every` and `keep` are in seconds. `unique` is a key
    template, or `"*"` if all arguments are compared. `rate` is that of the whole task: a rate by key is part
    of `limit`, which workers do not declare. Nor do they declare `overlap="wait"`, which is shown as
    `"allow"`.
    """

    name: str
    queue: str
    aliases: tuple[str, ...] = ()
    parameters: tuple[Parameter, ...] = ()
    priority: Priority = "normal"
    keep: float
    unique: str | None = None
    rate: float | None = None
    cron: str | None = None
    every: float | None = None
    timezone: str = "UTC"
    overlap: Literal["allow", "skip"] = "allow"
    fair: str | None = None
    order: str | None = None
    on_failed: Literal["continue", "pause"] = "continue"

    def as_dict(self) -> dict[str, Any]:
        """Return the object that the command line prints as JSON."""
        fields: dict[str, Any] = json.decode(encode(self))
        return fields


@dataclass(frozen=True, slots=True)
class Options:
    """The options of one enqueueing; `Task.using` describes them. Raises TypeError and ValueError."""

    delay: Duration | None = None
    at: int | datetime | None = None
    ttl: Duration | None = None
    priority: Priority | None = None
    queue: str | None = None
    id: str | None = None
    debounce: Duration | None = None
    keep_existing: bool = False

    def __post_init__(self) -> None:
        if sum(option is not None for option in (self.delay, self.at, self.debounce)) > 1:
            raise TypeError("give only one of delay=, at= and debounce=")
        if self.debounce is not None:
            checked_ms(self.debounce, "debounce")
        self.due_ms(0)
        if self.ttl is not None:
            ttl_ms(self.ttl)
        if self.priority is not None:
            companion("", self.priority)
        if self.queue is not None:
            check_queue_name(self.queue)
        if self.id is not None and not is_id(self.id):
            raise ValueError(f"id must be 1 to {ID_CHARACTERS_MAX} printable characters, not {self.id!r}")

    def due_ms(self, now_ms: int) -> int | None:
        """When the job is due; None for at once."""
        if self.at is not None:
            return milliseconds(self.at, "at")
        if self.delay is not None:
            return now_ms + delay_ms(self.delay)
        if self.debounce is not None:
            return now_ms + delay_ms(self.debounce)
        return None


encode: Final = json.Encoder().encode
_decode_call: Final = json.Decoder(TaskCall).decode


def decode_call(value: bytes) -> TaskCall:
    """Decode a message. Raises ValueError."""
    call = _decode_call(value)
    if call.claim is None:
        return call
    return replace(call, token=call.token.removeprefix(_OWNED))


def message_of(call: TaskCall, token: str) -> bytes:
    """Encode the message that an owner produces with `token` as its key."""
    return encode(replace(call, token=_OWNED + token, claim=Claim(OWNED_VERSION), order=own_order(call)))


def check_call(call: TaskCall, bytes_max: int) -> None:
    """Raise ValueError unless an owner can produce a client's call, and store it with its errors."""
    if call.kind != "job":
        raise ValueError(f"its call is a {call.kind}, and not a job")
    if not _LANE.fullmatch(call.lane):
        raise ValueError(f"{call.lane!r:.300} is not the name of a queue")
    if len(call.arguments) > bytes_max:
        raise ValueError(f"its arguments have more than {bytes_max} bytes")
    if call.order and not all(map(is_id, (call.order, *call.lenders.values()))):
        raise ValueError("its order is not valid")
    for at_ms in (call.due_ms, call.expires_ms, call.keep_ms):
        if at_ms and not 0 < at_ms < _TIME_MS_MAX:
            raise ValueError("one of its times is out of range")


def is_id(text: object) -> bool:
    """Whether a job can have this id."""
    if not isinstance(text, str):
        return False
    return 0 < len(text) <= ID_CHARACTERS_MAX and text.isprintable()


def check_name(what: str, text: object) -> None:
    """Raise InvalidRequest unless a text is as short and as plain as an id. `what` names it in the error."""
    if not is_id(text):
        raise InvalidRequest(
            reason=f"{what} is 1 to {ID_CHARACTERS_MAX} printable characters, not {text!r:.300}"
        )


def checked_ms(duration: Duration, name: str) -> int:
    """Convert the option `name`, a duration greater than 0, to ms. Raises InvalidConfig."""
    try:
        return ttl_ms(duration)
    except (TypeError, ValueError):
        reason = f"must be a timedelta or a number of seconds greater than 0, not {duration!r}"
        raise InvalidConfig(key=name, reason=reason) from None


def check_queue_name(name: str) -> None:
    """Raise InvalidConfig unless a queue of tasks can have this name."""
    if not isinstance(name, str) or not _QUEUE_NAME.fullmatch(name):
        raise InvalidConfig(key="queue", reason=f"{name!r} is not 1 to 50 of the characters a-z A-Z 0-9 _ -")


def lane_of(task: TaskInfo, queue: str | None = None) -> str:
    """Return where a task's jobs wait. A rate holds for a whole topic, so a task with one has its own."""
    queue = queue or task.queue
    if task.rate is None:
        return queue
    task_name = re.sub(r"[^A-Za-z0-9_-]", "-", task.name)
    return f"{queue}.task-{task_name}"


def queue_of(lane: str) -> str:
    """Return the name of the queue to which a lane belongs."""
    return lane.partition(".")[0]


def call_of(
    task: TaskInfo,
    arguments: bytes,
    options: Options,
    new_id: str,
    now_ms: int,
    *,
    bytes_max: int = VALUE_BYTES_MAX,
) -> TaskCall:
    """Return the message of a new job. Raises InvalidArguments and ValueError."""
    if len(arguments) > bytes_max:
        reason = f"they are {len(arguments)} bytes of JSON; {bytes_max} are allowed; {ADVICE}"
        raise InvalidArguments(task=task.name, reason=reason)
    due_ms = options.due_ms(now_ms)
    is_debounced = options.debounce is not None
    if options.keep_existing and (options.id is None or is_debounced):
        raise InvalidConfig(key="keep_existing", reason="needs id=, and cannot be combined with debounce=")
    if due_ms is not None and due_ms > now_ms + AHEAD_MS_MAX:
        raise ValueError("a job cannot be due more than ten years ahead")

    # The template names the arguments by which two calls count as the same.
    template = task.unique or None
    is_debounced_by_arguments = is_debounced and options.id is None
    if template is None and is_debounced_by_arguments:
        template = ALL_ARGUMENTS
    key = ""
    former_keys: tuple[str, ...] = ()
    if template is not None:
        key = key_of(task, template, arguments, task.name)
        former_keys = tuple(key_of(task, template, arguments, alias) for alias in task.aliases)

    expires_ms = None
    if options.ttl is not None:
        expires_ms = max(due_ms or 0, now_ms) + ttl_ms(options.ttl)
    fair = ""
    if task.fair is not None:
        fair = key_of(task, task.fair, arguments, FAIR)[:16]
    return TaskCall(
        options.id or new_id,
        task.name,
        lane_of(task, options.queue),
        Raw(arguments),
        now_ms,
        round(task.keep * 1000),
        due_ms=due_ms,
        is_for_date=options.at is not None,
        expires_ms=expires_ms,
        priority=options.priority or task.priority,
        key=key,
        former_keys=former_keys,
        is_strict=arguments != b"{}",
        is_unique=task.unique is not None,
        is_debounced=is_debounced,
        fair=fair,
        order=order_of(task, arguments),
        pause_label=pause_label_of(task, arguments),
        aliases=task.aliases,
        defaulted=() if options.id is None else _defaulted(task, arguments),
    )


def _defaulted(task: TaskInfo, arguments: bytes) -> tuple[str, ...]:
    defaults = {it.name: it.default for it in task.parameters if not it.is_required}
    given = json.decode(arguments, type=dict[str, Raw]) if defaults else {}
    names = sorted(given.keys() & defaults.keys())
    return tuple(it for it in names if comparable(bytes(given[it])) == comparable(encode(defaults[it])))


def comparable(value: bytes, without: Collection[str] = ()) -> bytes:
    """Return JSON in a form that equal values share. `without` names fields of an object to leave out."""
    with suppress(ValueError, RecursionError):  # JSON that Python cannot represent is compared as it is
        decoded = _decode_numbers(value)
        if without:
            decoded = {name: it for name, it in decoded.items() if name not in without}
        return json.encode(decoded, order="sorted")
    return value


def _number(text: str) -> float:
    number = float(text)
    return int(number) if number.is_integer() else number


_decode_numbers: Final = json.Decoder(float_hook=_number).decode


def headers_of(call: bytes) -> dict[str, bytes] | None:
    """Return the headers of the message with this encoded call."""
    if b'"fair":' not in call:  # this spares most messages the decoding
        return None
    if fair := _decode_call(call).fair:
        return {FAIR: fair.encode()}
    return None


def checked_arguments(task: TaskInfo, given: Mapping[str, Any]) -> bytes:
    """Encode JSON values as a task's arguments, checking only their names. Raises InvalidArguments."""
    if not isinstance(given, Mapping):
        raise InvalidArguments(task=task.name, reason="they must be a mapping by the names of the parameters")
    check_names(task, given)
    try:
        return encode(dict(given))
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        raise InvalidArguments(task=task.name, reason=str(error)) from None


def check_names(task: TaskInfo, given: Mapping[str, Any]) -> None:
    """Raise InvalidArguments if an argument is missing, or the task has no such parameter."""
    for parameter in task.parameters:
        if parameter.is_required and parameter.name not in given:
            raise InvalidArguments(task=task.name, argument=parameter.name, reason="it is missing")
    for name in given.keys() - {parameter.name for parameter in task.parameters}:
        raise InvalidArguments(task=task.name, argument=str(name), reason="there is no such parameter")


# --- templates ------------------------------------------------------------------------------------------


def fields_of(template: str) -> list[list[str]]:
    """Return the fields of a template such as "{order.customer}", each as a path. Raises ValueError."""
    paths = []
    for _, field, form, conversion in Formatter().parse(template):
        if field is not None:
            is_formatted = form or conversion
            if is_formatted or not _FIELD.fullmatch(field):
                raise ValueError("a field is a parameter, or an attribute of one such as {order.customer}")
            paths.append(field.split("."))
    return paths


def key_of(task: TaskInfo, template: str, arguments: bytes, alias: str = "") -> str:
    """Return a digest of the task's name, or of `alias`, and of the values that a template names. Raises
    InvalidArguments.

    The digest is made from JSON, so that a caller without the task's code gets the same one.
    """
    return _digest([alias or task.name, *_values_of(task, template, arguments)])


def order_of(task: TaskInfo, arguments: bytes) -> str:
    """Return a digest of the task's `order` with the values filled in, or "" if it has none. Raises
    InvalidArguments.
    """
    value = order_value_of(task, arguments)
    return "" if value is None else digest_of_order(value)


def digest_of_order(value: str) -> str:
    """Return the `order` of the jobs with this order value."""
    return _digest([value])


def order_of_runs(call: TaskCall) -> str:
    """Return the `order` in which the runs of a call's schedule start, or "" for another call (rule J27)."""
    return _digest(["runs", call.schedule, call.lane]) if call.schedule else ""


def own_order(call: TaskCall) -> str:
    """Return a call's `order`, unless it is the `order_of_runs`, which concerns only its owner."""
    return "" if call.order == order_of_runs(call) else call.order


def pause_label_of(task: TaskInfo, arguments: bytes) -> str | None:
    """Return a call's `pause_label`. Raises InvalidArguments."""
    value = order_value_of(task, arguments) if task.on_failed == "pause" else None
    return None if value is None else value[:LABEL_CHARACTERS_MAX]


def order_value_of(task: TaskInfo, arguments: bytes) -> str | None:
    """Return the task's `order` with the values filled in, if it has one. Raises InvalidArguments."""
    if task.order is None:
        return None
    values = iter(_values_of(task, task.order, arguments))
    text = ""
    for literal, field, _, _ in Formatter().parse(task.order):
        text += literal
        if field is not None:
            value = next(values)
            text += value if isinstance(value, str) else comparable(encode(value)).decode()
    return text


def lent_fifo(fifo: str, lender: str) -> str:
    """Name the FIFO of a job's descendants that have its order value, given the job's own FIFO."""
    order, _, _ = fifo.partition(":")
    return f"{order}:{lender}"


def _digest(parts: list[Any]) -> str:
    return hashlib.blake2b(json.encode(parts, order="sorted"), digest_size=16).hexdigest()


def _values_of(task: TaskInfo, template: str, arguments: bytes) -> list[Any]:
    values = {parameter.name: parameter.default for parameter in task.parameters} | json.decode(arguments)
    parts: list[Any] = []
    paths: list[list[str]] = [[]]  # the empty path names the whole object
    if template != ALL_ARGUMENTS:
        paths = fields_of(template)
    for path in paths:
        value: Any = values
        for name in path:
            if not isinstance(value, dict) or name not in value:
                reason = f"its JSON has no field {name!r}, which the template {template!r} names"
                raise InvalidArguments(task=task.name, argument=path[0], reason=reason)
            value = value[name]
        parts.append(value)
    return parts
