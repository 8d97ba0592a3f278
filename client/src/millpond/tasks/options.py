"""Checks the options of `@app.task` and of schedules, and turns those of a task into its `Settings`.

A task's options are checked when its function is decorated, so a mistake shows at import. `task` is the
caller for tasks, and `_schedules` and `admin` for schedules.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from datetime import tzinfo
from typing import Any, Final, Literal, NamedTuple, TypedDict, TypeVar, cast

from millpond._core.schedule_times import when_of
from millpond._jobs.call import (
    ALL_ARGUMENTS,
    NAME_CHARACTERS_MAX,
    TaskCall,
    TaskInfo,
    check_queue_name,
    checked_ms,
    fields_of,
)
from millpond.tasks._advice import check_options
from millpond.tasks._rules.port import Repeated
from millpond.tasks._rules.schedules import Schedule
from millpond.wire.companions import Priority, companion
from millpond.wire.durations import RETRIES_MAX, Duration, Retries, in_seconds, is_number, waits_of
from millpond.wire.errors import InvalidConfig
from millpond.wire.key_rates import RATE_MAX, RATE_MIN
from millpond.wire.schedules import AHEAD_MS_MAX

RETRIES: Final = 16
"""With the default waits, as many retries as a worker makes by default: half a day in all."""
KEEP_SECONDS: Final = 86_400.0
TIME_LIMIT_SECONDS: Final = 3600.0


class ScheduleOptions(TypedDict, total=False):
    """The options of a periodic task or a schedule; `App.task` describes them."""

    cron: str
    every: Duration
    timezone: str | tzinfo
    overlap: Literal["wait", "allow", "skip"]


TimedOptions = TypeVar("TimedOptions", bound=ScheduleOptions)


class _CommonOptions(TypedDict, total=False):
    """The options that both kinds of tasks have."""

    name: str
    aliases: Sequence[str]
    queue: str
    priority: Priority
    run_in: Literal["process"] | None
    time_limit: Duration | None
    retries: Retries
    fail_on: type[BaseException] | tuple[type[BaseException], ...]
    keep: Duration
    unknown_fields: Literal["refuse", "ignore"]
    unique: str | bool
    limit: int | tuple[int, str]
    rate: float | tuple[float, str]
    fair: str
    order: str
    on_failed: Literal["continue", "pause"]


class TaskOptions(_CommonOptions, ScheduleOptions, total=False):
    """The options of `@app.task`; `App.task` describes them."""

    graceful_cancel: Literal["explicit", False]
    on_unread: Literal["keep", "warn", "run_again"]


class BulkOptions(_CommonOptions, total=False):
    """The options of `@app.bulk_task`; `App.bulk_task` describes them."""

    size: int
    wait: Duration
    by: str


class KeyLimit(NamedTuple):
    """How many jobs with one key may run at once (`slots`), and begin each second (`rate`). None: any number.

    In `Settings`, `key` is a template such as "{tenant}". `Task.slot_of` replaces it by a job's own key.
    """

    slots: int | None
    key: str
    rate: float | None = None


class Settings(NamedTuple):
    """The checked options of a task. `info` has those that callers need; `Task.info` adds the parameters."""

    info: TaskInfo
    is_in_process: bool
    time_limit: float | None
    """In seconds."""
    waits: tuple[float, ...]
    """The seconds before each retry."""
    fail_on: tuple[type[BaseException], ...]
    limit: KeyLimit | None
    is_strict: bool
    """Whether unknown fields in arguments are refused."""
    is_graceful: bool = True
    """Whether a cancelled job that has begun its steps gets a pass in which it can undo them."""
    drops_unread: bool = False
    """Whether the messages that a finished job has not read are only logged."""
    runs_again: bool = False
    """Whether a run that has taken a message, and leaves others unread, is followed by another."""
    allows_overlap: bool = False
    """Whether the task's own periodic runs start without waiting for each other."""

    @property
    def has_lock(self) -> bool:
        """Whether the task relies on a limit of 1 to keep its jobs apart (rule J22)."""
        return self.limit is not None and self.limit.slots == 1 and self.info.order is None

    def waits_of(self, call: TaskCall) -> tuple[float, ...]:
        """Return the seconds before each retry of a job. A parent may have chosen them for its child."""
        return self.waits if call.retries is None else call.retries


def settings_of(function: Callable[..., Any], default_name: str, options: TaskOptions) -> Settings:
    """Check the options of a task. Raises InvalidConfig, TypeError and ValueError."""
    check_options("a task", options, TaskOptions.__annotations__)
    signature = inspect.signature(function)
    run_in = options.get("run_in")
    time_limit = options.get("time_limit", TIME_LIMIT_SECONDS)
    if run_in not in (None, "process"):
        raise InvalidConfig(key="run_in", reason=f"{run_in!r} is not 'process' or None")
    waits = checked_waits(options.get("retries", RETRIES))
    graceful: object = options.get("graceful_cancel", "explicit")
    if graceful != "explicit" and graceful is not False:
        raise InvalidConfig(key="graceful_cancel", reason=f"{graceful!r} is not 'explicit' or False")
    fail_on = options.get("fail_on", ())
    kinds = tuple(fail_on) if isinstance(fail_on, tuple | list) else (fail_on,)
    if not all(isinstance(kind, type) and issubclass(kind, BaseException) for kind in kinds):
        raise InvalidConfig(key="fail_on", reason=f"must be classes of exceptions, not {fail_on!r}")
    unknown_fields = options.get("unknown_fields", "refuse")
    if unknown_fields not in ("refuse", "ignore"):
        raise InvalidConfig(key="unknown_fields", reason=f"{unknown_fields!r} is not 'refuse' or 'ignore'")
    on_unread = options.get("on_unread", "keep")
    if on_unread not in ("keep", "warn", "run_again"):
        raise InvalidConfig(key="on_unread", reason=f"{on_unread!r} is not 'keep', 'warn' or 'run_again'")
    return Settings(
        info=_info_of(signature, options.get("name", default_name), options),
        is_in_process=run_in == "process",
        time_limit=None if time_limit is None else checked_ms(time_limit, "time_limit") / 1000,
        waits=waits,
        fail_on=kinds,
        limit=_with_rate(signature, _limit_of(signature, options.get("limit")), options.get("rate")),
        is_strict=unknown_fields == "refuse",
        is_graceful=bool(graceful),
        drops_unread=on_unread == "warn",
        runs_again=on_unread == "run_again",
        allows_overlap=options.get("overlap") == "allow",
    )


def checked_waits(retries: Retries | None) -> tuple[float, ...]:
    """Return the seconds before each retry. Raises InvalidConfig."""
    waits = waits_of(retries) or ()
    if len(waits) > RETRIES_MAX or any(wait > AHEAD_MS_MAX / 1000 for wait in waits):
        raise InvalidConfig(key="retries", reason=f"must be up to {RETRIES_MAX} waits of up to ten years")
    return waits


def _info_of(signature: inspect.Signature, name: str, options: TaskOptions) -> TaskInfo:
    """Check and return the options that callers need to enqueue a job."""
    aliases = options.get("aliases", ())
    unique = options.get("unique")
    rate = options.get("rate")
    aliases = (aliases,) if isinstance(aliases, str) else tuple(aliases)
    for any_name in (name, *aliases):
        has_valid_length = isinstance(any_name, str) and 0 < len(any_name) <= NAME_CHARACTERS_MAX
        if not (has_valid_length and any_name.isprintable()):
            raise InvalidConfig(
                key="name", reason=f"{any_name!r} is not 1 to {NAME_CHARACTERS_MAX} characters"
            )
    queue = options.get("queue", "default")
    check_queue_name(queue)
    priority = options.get("priority", "normal")
    companion("", priority)  # raises for an unknown priority
    if isinstance(rate, tuple | list):
        rate = None  # a rate by key is part of the task's limit: see `_with_rate`
    if rate is not None and not (is_number(rate) and rate > 0):
        raise InvalidConfig(key="rate", reason=f"must be a number of jobs a second above 0, not {rate!r}")
    if unique not in (None, True, False):
        check_template("unique", signature, unique)
    fair = options.get("fair")
    if fair is not None:
        check_template("fair", signature, fair)
        if not fields_of(fair):
            raise InvalidConfig(key="fair", reason=f'{fair!r} names no parameter, as "{{tenant}}" does')
    order = options.get("order")
    if order is not None:
        check_template("order", signature, order)
    if order in ("key", "strict", "none"):
        reason = f'{order!r} is for work queues; a task takes a template such as "{{customer}}", or no order'
        raise InvalidConfig(key="order", reason=reason)
    cron, every, timezone = _schedule_of(signature, options)
    return TaskInfo(
        name=name,
        aliases=aliases,
        queue=queue,
        priority=priority,
        keep=checked_ms(options.get("keep", KEEP_SECONDS), "keep") / 1000,
        unique=ALL_ARGUMENTS if unique is True else unique or None,
        rate=rate,
        fair=fair,
        order=order,
        on_failed=_on_failed_of(options),
        cron=cron,
        every=every,
        timezone=timezone,
        overlap="skip" if options.get("overlap") == "skip" else "allow",
    )


def _on_failed_of(options: TaskOptions) -> Literal["continue", "pause"]:
    on_failed = options.get("on_failed", "continue")
    if on_failed not in ("continue", "pause"):
        raise InvalidConfig(key="on_failed", reason=f"{on_failed!r} is not 'continue' or 'pause'")
    if "on_failed" in options and options.get("order") is None:
        raise InvalidConfig(
            key="on_failed", reason="needs order=, because it applies to the job's order value"
        )
    return on_failed


def _schedule_of(signature: inspect.Signature, options: TaskOptions) -> tuple[str | None, float | None, str]:
    """Check and return a task's `cron`, `every` and `timezone`."""
    cron = options.get("cron")
    every = options.get("every")
    if cron is None and every is None:
        for name in options.keys() & {"timezone", "overlap"}:
            raise InvalidConfig(key=name, reason="needs cron= or every=")
        return None, None, "UTC"
    try:
        signature.bind()
    except TypeError as error:
        reason = f"a periodic task is called without arguments: {error}"
        raise InvalidConfig(key="every" if cron is None else "cron", reason=reason) from None
    return _times_of(options)


def schedule_of(call: TaskCall, options: ScheduleOptions) -> Schedule:
    """Check the options of a schedule for this call. Raises InvalidConfig, TypeError and ValueError."""
    check_options("a schedule", options, ScheduleOptions.__annotations__)
    if options.get("cron") is None and options.get("every") is None:
        raise InvalidConfig(key="cron", reason="a schedule needs cron= or every=")
    overlap = options.get("overlap")
    return Schedule(call, _times_of(options), overlap == "skip", allows_overlap=overlap == "allow")


def in_zone(options: TimedOptions, timezone: str) -> TimedOptions:
    """Give a `cron` that names no time zone that of its app."""
    if options.get("cron") is None:
        return options
    return cast("TimedOptions", {"timezone": timezone, **options})


def _times_of(options: ScheduleOptions) -> Repeated:
    cron = options.get("cron")
    every = options.get("every")
    if cron is not None and every is not None:
        raise InvalidConfig(key="every", reason="cannot be combined with cron=")
    overlap = options.get("overlap", "wait")
    if overlap not in ("wait", "allow", "skip"):
        raise InvalidConfig(key="overlap", reason=f"{overlap!r} is not 'wait', 'allow' or 'skip'")
    when = when_of(
        delay=None, at=None, cron=cron, every=every, timezone=options.get("timezone", "UTC"), ttl=None
    )
    if cron is not None and len(when.cron.split()) != 5:
        raise InvalidConfig(key="cron", reason=f"{cron!r} does not have five fields")
    return Repeated(None if cron is None else when.cron, in_seconds(every), when.timezone)


def _limit_of(signature: inspect.Signature, limit: object) -> KeyLimit | None:
    """Check the option `limit`. A bare number has one key for all jobs: a template without fields."""
    match limit:
        case None:
            return None
        case int() if not isinstance(limit, bool) and limit >= 1:
            return KeyLimit(limit, "all")
        case (int() as number, str() as template) if not isinstance(number, bool) and number >= 1:
            check_template("limit", signature, template)
            return KeyLimit(number, template)
    raise InvalidConfig(
        key="limit", reason=f'{limit!r} is not a positive whole number, or a pair such as (2, "{{tenant}}")'
    )


def _with_rate(signature: inspect.Signature, limit: KeyLimit | None, rate: object) -> KeyLimit | None:
    """Add the option `rate` to a task's limit, if it is a rate by key. Both then need the same template."""
    if not isinstance(rate, tuple | list):
        return limit
    if len(rate) != 2 or not (is_number(rate[0]) and RATE_MIN <= rate[0] <= RATE_MAX):
        reason = (
            f'{rate!r} is not a pair such as (5, "{{tenant}}"), with a number from {RATE_MIN} to {RATE_MAX}'
        )
        raise InvalidConfig(key="rate", reason=reason)
    per_second, template = rate
    check_template("rate", signature, template)
    if limit is None:
        return KeyLimit(None, template, per_second)
    if limit.key != template:
        raise InvalidConfig(key="limit", reason=f"must have the same key as the rate, {template!r}")
    return KeyLimit(limit.slots, template, per_second)


def check_template(option: str, signature: inspect.Signature, template: object) -> None:
    """Raise InvalidConfig unless this is a template, such as "{user}", whose fields are parameters."""
    try:
        if not isinstance(template, str) or template in ("", ALL_ARGUMENTS):
            raise ValueError('it is not a template such as "{user}"')
        paths = fields_of(template)
        if not paths and template in signature.parameters:
            raise ValueError(f'write "{{{template}}}" for the argument')
        for name, *_ in paths:
            if name not in signature.parameters:
                raise ValueError(f"the task has no parameter {name!r}")
    except ValueError as error:
        raise InvalidConfig(key=option, reason=f"{template!r}: {error}") from None
