"""`millpond tasks`: run an app's worker, show its status, and enqueue, list, show and change its jobs."""

from __future__ import annotations

import asyncio
import json
import os
import sys
from collections.abc import Callable, Coroutine
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Literal, TypeVar

import click

from millpond.cli import reloading
from millpond.cli.app import CommandGroup
from millpond.cli.app_choice import chosen_app, chosen_apps
from millpond.cli.celery_habits import advice_for
from millpond.cli.erasing import ERASE_SECONDS, ErasureProgress, erase_options, say_unmatched
from millpond.cli.hints import is_default_cluster
from millpond.cli.importing import import_named, is_circular
from millpond.cli.job_output import print_output
from millpond.cli.job_text import print_job, print_jobs, time_text
from millpond.cli.output import counted, print_table, printable, say
from millpond.cli.session import CommonOptions, common, guard_log_handlers, with_client
from millpond.cli.similar import closest
from millpond.cli.terminal import lift_guard
from millpond.cli.values import Seconds, worker_options
from millpond.wire.errors import MillpondError, UnknownTask

if TYPE_CHECKING:
    from millpond.client import Client
    from millpond.tasks import App, JobInfo
    from millpond.tasks.admin import JobCalls

T = TypeVar("T")

STATES: Final = ("scheduled", "queued", "running", "retrying", "done", "failed", "cancelled", "expired")
TASKS_NAMED_MAX: Final = 20
"""How many tasks an error lists."""


class TasksGroup(CommandGroup):
    """Accepts `ls` for `list`, lists its commands in the order of this file, and answers those of Celery."""

    aliases = {"ls": "list"}  # noqa: RUF012 - as the base class declares it

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(self.commands)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        is_unknown = self.get_command(ctx, args[0]) is None and not ctx.resilient_parsing
        if is_unknown and (advice := advice_for(args)):
            raise click.UsageError(f"{args[0]!r} is not a command; {advice}", ctx)
        return super().resolve_command(ctx, args)


@click.group("tasks", cls=TasksGroup)
def command() -> None:
    """Run an app's tasks and inspect its jobs.

    Only `run` needs the app's code. Other commands accept the app name as APP, which you can omit if the
    cluster has only one app or you pass a job ID. For an app that stores its jobs in a local directory, pass
    MODULE:APP.

    Examples:
      millpond tasks run shop:app
      millpond tasks status
      millpond tasks list shop --state failed
    """


@command.command("run")
@click.argument("app", metavar="MODULE:APP")
@worker_options()
@common
def run(
    common: CommonOptions,
    app: str,
    *,
    reload: bool,
    log_level: str | None,
    log_format: str,
    http: tuple[str, int] | None,
    **options: Any,
) -> None:
    """Start a worker that runs an app's jobs and periodic tasks.

    The module search path includes the current directory. On Ctrl-C or SIGTERM, the worker finishes its
    running jobs and exits. If a job is stuck past its time limit, the worker restarts itself.

    Examples:
      millpond tasks run shop:app --reload
      millpond tasks run shop:app --queues images --processes 4
    """
    if reload and not reloading.is_child():
        reloading.supervise(sys.argv[1:], options["grace"])
    home = Path.cwd()
    lift_guard()
    found = _imported(common, app if ":" in app else f"{app}:app")
    guard_log_handlers()
    from millpond.cli.supervising import supervised  # noqa: PLC0415 - --help does not need it
    from millpond.tasks._working.logs import LogOptions  # noqa: PLC0415 - as above
    from millpond.tasks.worker import speaking  # noqa: PLC0415 - as above

    with closing(found):
        worker = found.running(**{name: value for name, value in options.items() if value is not None})
        with speaking([worker], LogOptions(log_level, log_format)), supervised([worker], http, home):
            worker.run()


def _imported(common: CommonOptions, text: str) -> App:
    """Import an app. The command's `-b` and `--timeout` replace the app's own."""
    source = click.get_current_context().get_parameter_source("bootstrap")
    if not is_default_cluster():  # also for the processes of a pool, whose jobs may enqueue others
        os.environ["MILLPOND_BOOTSTRAP"] = common.bootstrap
    module, _, name = text.partition(":")
    if not (module and name):
        raise click.UsageError(f"{text!r} is not of the form MODULE:APP")
    try:
        found = import_named(module, name)
    except click.UsageError as error:
        if not is_circular(error.__cause__):
            raise
        advice = "put the App into a module that imports no tasks, and name those in its `include`"
        raise click.UsageError(f"{error.message}; {advice}") from None
    from millpond.tasks import App  # noqa: PLC0415 - --help does not need it

    if not isinstance(found, App):
        problem = f"{text} is a {type(found).__name__}, not a millpond.tasks.App"
        members = vars(sys.modules[module]).items()
        apps = [f"{module}:{key}" for key, value in members if issubclass(type(value), App)]
        raise click.UsageError(f"{problem} (did you mean {' or '.join(apps)}?)" if apps else problem)
    if source is click.core.ParameterSource.COMMANDLINE:
        found.configure(bootstrap=common.bootstrap)
    if common.timeout is not None:
        found.timeout = common.timeout
    return found


def _with_jobs(
    common: CommonOptions,
    app: str | None,
    work: Callable[[JobCalls], Coroutine[Any, Any, T]],
    job: str | None = None,
) -> T:
    """Do the work on the app that a name or MODULE:APP names, or else on the only one that has this job."""
    if app is not None and ":" in app:
        with closing(_imported(common, app)) as found:
            return asyncio.run(found.call_admin(work))

    async def by_name(client: Client) -> T:
        from millpond.tasks import TaskAdmin  # noqa: PLC0415 - --help does not need it

        async with TaskAdmin(client, await chosen_app(client, app, job)) as tasks:
            return await work(tasks)

    return with_client(common, by_name)


def _app_and_id(
    _context: click.Context, _parameter: click.Parameter, words: tuple[str, ...]
) -> tuple[str | None, str]:
    if len(words) > 2:
        raise click.BadParameter(f"expected ID or APP ID, but got {len(words)} arguments")
    return (None if len(words) == 1 else words[0]), words[-1]


_job: Final = click.argument("job", nargs=-1, required=True, metavar="[APP] ID", callback=_app_and_id)
_field: Final = click.option(
    "--field", metavar="NAME=VALUE", help="Jobs with this argument, such as order.id=17."
)
_waiting: Final = click.option(
    "--waiting/--no-waiting",
    default=None,
    help="Show only jobs waiting in a step or for their batch or order, or exclude them.",
)


@command.command("status")
@click.argument("app", required=False)
@common
def status(common: CommonOptions, app: str | None) -> None:
    """Show job counts, workers, paused order values and periodic tasks for APP or all apps.

    Each periodic task shows its latest job that finished or had a failed attempt.

    For a queue with over 10,000 jobs in one state, the counts are estimates, and periodic tasks show only
    finished jobs.

    Examples:
      millpond tasks status
      millpond tasks status shop -o json | jq .periodic
    """
    from millpond.cli.app_status import AppStatus, print_status, status_of  # noqa: PLC0415 - not for --help
    from millpond.tasks import TaskAdmin  # noqa: PLC0415 - --help does not need it

    async def by_name(client: Client) -> list[AppStatus]:
        statuses = []
        for name in await chosen_apps(client, app):
            async with TaskAdmin(client, name) as tasks:
                statuses.append(await status_of(name, tasks))
        return statuses

    if app is not None and ":" in app:
        with closing(_imported(common, app)) as imported:
            found = [asyncio.run(imported.call_admin(lambda tasks: status_of(imported.name, tasks)))]
    else:
        found = with_client(common, by_name)
    for each in found:
        if common.as_objects:
            common.print_object(each.as_dict())
            continue
        if each is not found[0]:
            print()
        print_status(each)


@command.command("list")
@click.argument("app", required=False)
@click.option("--state", type=click.Choice(STATES), help="Only jobs in this state.")
@click.option("--task", metavar="NAME", help="Filter by task name (full name or last component).")
@click.option("--queue", metavar="QUEUE", help="Only jobs in this queue.")
@_field
@_waiting
@click.option(
    "--limit",
    type=click.IntRange(1, 10_000),
    default=100,
    show_default=True,
    help="Maximum number of results.",
)
@click.option("--before", metavar="ID", help="Only jobs older than this one, for pagination.")
@common
def list_jobs(common: CommonOptions, app: str | None, **wanted: Any) -> None:
    """List jobs for APP, newest first. Alias: `ls`.

    A scheduled job is either simply delayed or waiting for the event shown in the WAITING column.

    Examples:
      millpond tasks list shop --state failed --task thumbnail
      millpond tasks list shop --waiting
      millpond tasks ls -o json | jq -r .id
    """
    jobs = _with_jobs(common, app, lambda tasks: tasks.jobs(**wanted))
    if common.as_objects:
        for job in jobs:
            common.print_object(job.as_dict())
        return
    print_jobs(jobs)


@command.command("show")
@_job
@click.option(
    "--wait", type=Seconds(), metavar="SECONDS", help="First wait up to this long for the job to finish."
)
@click.option("--follow", is_flag=True, help="First stream the job's output until it finishes.")
@click.option(
    "--all-results",
    is_flag=True,
    help="Print step results over 1 kB even if stored results total more than 1 MiB.",
)
@common
def show(
    common: CommonOptions, job: tuple[str | None, str], *, wait: float | None, follow: bool, all_results: bool
) -> None:
    """Show a job's state, reason for waiting, arguments, result, timeline, steps and errors.

    --follow prints emitted strings without separators, and other values as JSON lines. With -o json, each
    item is an object, and the job comes last. The exit status is 0 even if the job has failed.

    Examples:
      millpond tasks show shop 18c5e0a3f2b7d4109a4c1e7f03b2d865
      millpond tasks show order-17 --wait 30 -o json | jq .result
      millpond tasks show shop answer-17 --follow
    """
    app, name = job
    if follow and wait is not None:
        raise click.UsageError("--follow waits until the job has ended; leave out --wait")

    async def describe(tasks: JobCalls) -> JobInfo:
        if follow:
            await print_output(common, tasks.output(name))
        ended = None if wait is None else await tasks.wait(name, wait)
        if ended is not None and ended.is_final and not all_results:
            return ended
        return await tasks.info(name, all_results=all_results)

    info = _with_jobs(common, app, describe, name)
    if common.as_objects:
        common.print_object(info.as_dict())
        return
    print_job(info)


@command.command("enqueue")
@click.argument("words", nargs=-1, required=True, metavar="[APP] TASK", callback=_app_and_id)
@click.option("--args", "text", default="{}", metavar="JSON", help="The keyword arguments, as a JSON object.")
@click.option("--delay", type=Seconds(), metavar="SECONDS", help="Delay before the job runs.")
@click.option("--id", metavar="ID", help="Job ID. Repeating the command returns the same job.")
@click.option(
    "--keep-existing",
    is_flag=True,
    help="Accept a job with this ID that has other arguments or was cancelled.",
)
@click.option("--queue", metavar="QUEUE", help="Override the task's queue.")
@common
def enqueue(common: CommonOptions, words: tuple[str | None, str], text: str, **options: Any) -> None:
    """Enqueue a job, or run a periodic task now, and print the job ID.

    TASK is the full task name or its last component. A worker that defines the task must have started at
    least once. A periodic task keeps its schedule, so this job may overlap with a scheduled run.

    Examples:
      millpond tasks enqueue shop add --args '{"a": 1, "b": 2}'
      millpond tasks enqueue shop add --args "$(cat arguments.json)"
      millpond tasks show --wait 60 $(millpond tasks enqueue shop nightly_report)
    """
    app, task = words
    arguments = _parsed_arguments(text)

    async def send(tasks: JobCalls) -> tuple[str, bool]:
        try:
            return await tasks.enqueue(task, arguments, **options)
        except UnknownTask:
            raise _unknown_task(task, [each.name for each in await tasks.tasks()]) from None
        except MillpondError:
            raise
        except ValueError as error:  # the SDK's error for the value of an option
            raise click.UsageError(str(error)) from None

    job, is_new = _with_jobs(common, app, send)
    if common.as_objects:
        common.print_object({"id": job, "is_new": is_new})
        return
    print(printable(job))
    if not is_new:
        say("no job was made: a job with the same id or unique key exists already")


def _parsed_arguments(text: str) -> dict[str, Any]:
    advice = """--args takes a JSON object by the names of the parameters, such as '{"a": 1}'"""
    try:
        arguments = json.loads(text)
        json.dumps(arguments, allow_nan=False)  # Python reads NaN, and the job would get null
    except (ValueError, RecursionError) as error:
        raise click.UsageError(f"{advice}: {error}") from None
    if not isinstance(arguments, dict):
        raise click.UsageError(advice)
    return arguments


def _unknown_task(task: str, names: list[str]) -> click.ClickException:
    if not names:
        return click.ClickException(
            "no worker has declared tasks yet; first: millpond tasks run MODULE:APP. "
            "If one runs, add the modules with tasks to the app's `include`"
        )
    last_parts = [name.rpartition(".")[2] for name in names]
    if alike := sorted(name for name in names if name.rpartition(".")[2] == task):
        return click.ClickException(f"{task!r} may be {' or '.join(alike)}; give the full name")
    if meant := closest(task, [*names, *last_parts]):
        return click.ClickException(f"there is no task {task!r} (did you mean {meant!r}?)")
    more = ", …" if len(names) > TASKS_NAMED_MAX else ""
    known = ", ".join(sorted(names)[:TASKS_NAMED_MAX])
    return click.ClickException(f"there is no task {task!r}; the workers have {known}{more}")


def _job_or_filters(function: Callable[..., None]) -> Callable[..., None]:
    for option in (
        click.option("--dry-run", is_flag=True, help="Count matching jobs without changing anything."),
        click.option(
            "--failure", metavar="ID", help="Jobs with this kind of failure, from `show`'s `failure` line."
        ),
        _field,
        click.option("--text", metavar="TEXT", help="Jobs whose ID, task, arguments or errors contain TEXT."),
        click.option("--queue", metavar="QUEUE", help="Jobs in this queue."),
        click.option("--task", metavar="NAME", help="Jobs for this task (full name or last component)."),
        click.option("--state", type=click.Choice(STATES), help="Jobs in this state."),
        click.argument("words", nargs=-1, metavar="[APP] [ID]"),
    ):
        function = option(function)
    return function


def _change(
    common: CommonOptions, action: Literal["retry", "cancel"], words: tuple[str, ...], options: dict[str, Any]
) -> str | None:
    """Retry or cancel one job, and return its new state. With filters, change all jobs that match, and return
    None.
    """
    dry_run = options.pop("dry_run")
    step = options.pop("from_step", None)
    force = options.pop("force", False)
    replay_name = options.pop("replay_name", None)
    is_replay = action == "retry" and options["state"] == "done"
    if replay_name is not None and not is_replay:
        raise click.UsageError("--replay-name needs --state done")
    filters = {name: value for name, value in options.items() if value is not None}
    for name in (name for name, value in filters.items() if isinstance(value, str) and not value.strip()):
        # An empty value, as from an unset variable, would match all jobs.
        raise click.UsageError(f"--{name} is empty")
    if len(words) > (1 if filters else 2) or (not filters and (dry_run or not words)):
        raise click.UsageError(
            "give either the id of a job, or filters such as --state and --task; --dry-run needs filters"
        )
    if filters and step is not None:
        raise click.UsageError("--from-step is for one job; give its id, and no filters")
    if filters and force:
        raise click.UsageError("--force is for one job; give its id, and no filters")
    if not filters:
        app = words[0] if len(words) == 2 else None
        job = words[-1]

        async def change(tasks: JobCalls) -> str:
            if action == "cancel":
                return await tasks.cancel(job, force=force)
            state, why = await tasks._jobs.retry_or_explain(job, step=step)  # noqa: SLF001 - not for programs
            if why:
                say(f"it cannot start yet. {why}")
            return state

        state = _with_jobs(common, app, change, job)
        _print_state(common, job, state)
        return state
    from millpond.tasks import JobFilter  # noqa: PLC0415 - --help does not need it

    app = words[0] if words else None
    wanted = JobFilter(**filters)
    if is_replay:
        count = _with_jobs(common, app, lambda it: it.replay(wanted, name=replay_name or "", dry_run=dry_run))
        if not count:
            say("no such job is kept, or all were replayed; to repeat that, pass a new --replay-name")
    else:
        count = _with_jobs(common, app, lambda tasks: tasks.change_matching(action, wanted, dry_run=dry_run))
    past = "retried" if action == "retry" else "cancelled"
    if common.as_objects:
        common.print_object({past: count, "dry_run": dry_run})
    else:
        print(f"{f'would {action}' if dry_run else past} {counted(count, 'job')}")
    return None


@command.command("cancel")
@click.option("--force", is_flag=True, help="Do not undo the job's steps. This needs no worker.")
@_waiting
@_job_or_filters
@common
def cancel(common: CommonOptions, words: tuple[str, ...], **options: Any) -> None:
    """Cancel a job, or all jobs matching the filters. The exit status is 1 if it is too late to cancel.

    A job that has not started will not run. A running job is asked to stop, which may take a while in a
    thread. A job with steps first undoes them on a worker; use `show --wait` to wait for it. Unless you
    pass --state, filters match scheduled, queued and retrying jobs, including any that a worker has
    prefetched or started in the last second or so. There is no confirmation prompt, so try --dry-run first.

    Examples:
      millpond tasks cancel shop order-17
      millpond tasks cancel shop --task newsletter --dry-run
    """
    force = options["force"]
    state = _change(common, "cancel", words, options)
    if state in ("done", "failed", "expired"):
        raise click.ClickException(f"it is too late to cancel job {words[-1]!r}")
    if state in (None, "cancelled") or common.as_objects:
        return
    if force:
        say("it was told to stop, and is cancelled once it stops")
    elif state == "running":  # the state does not tell whether the job is stopping or undoing its steps
        say("it is cancelled when it has stopped, or when it has undone its steps")
    else:
        say("it is still undoing its steps, and is cancelled after that; --force ends it at once")


@command.command("retry")
@click.option("--from-step", metavar="NAME", help="Rerun this step and all later steps.")
@click.option("--replay-name", metavar="NAME", help="With --state done: each job is replayed once per name.")
@_job_or_filters
@common
def retry(common: CommonOptions, words: tuple[str, ...], **options: Any) -> None:
    """Retry a failed, cancelled or expired job, or all jobs that match the filters.

    A job that is retrying or snoozed skips the rest of its delay. The exit status is 1 if the job is waiting
    for something else, such as a resume. Jobs keep their IDs, and jobs with an order run in the order of
    their first enqueues. Filters match failed jobs unless you pass --state. With --state done, finished jobs
    are replayed as new jobs.

    Examples:
      millpond tasks retry shop order-17
      millpond tasks retry shop --task mail --text "connection refused"
      millpond tasks retry shop --field customer=acme --state retrying
      millpond tasks retry shop --field customer=acme --state done --dry-run
    """
    if _change(common, "retry", words, options) == "failed" and not common.as_objects:
        say("it was retried, and has failed again")


_order: Final = click.option(
    "--order", required=True, metavar="VALUE", help="The filled-in template of the tasks' `order` option."
)


@command.command("pause")
@click.argument("app", required=False)
@_order
@common
def pause(common: CommonOptions, app: str | None, order: str) -> None:
    """Pause an order value, so that its jobs wait. A running attempt continues.

    The value need not have any jobs yet. `status` lists the paused values. To pause a whole queue, use
    `millpond queue pause`.

    Examples:
      millpond tasks pause hooks --order acme
    """
    _with_jobs(common, app, lambda tasks: tasks.pause(order=order))
    if common.as_objects:
        common.print_object({"order": order, "is_paused": True})
    else:
        print(f"{printable(order)} is paused")


@command.command("resume")
@click.argument("app", required=False)
@_order
@common
def resume(common: CommonOptions, app: str | None, order: str) -> None:
    """Undo `pause` for an order value. The exit status is 1 if a failed job still holds it.

    Examples:
      millpond tasks resume hooks --order acme
    """
    lifted = _with_jobs(common, app, lambda tasks: tasks.resume(order=order))
    failure_id = lifted and lifted.failure_id
    if common.as_objects:
        common.print_object({"order": order, "was_paused": bool(lifted), "is_paused": bool(failure_id)})
    elif not failure_id:
        print(f"{printable(order)} {'is resumed' if lifted else 'was not paused'}")
    if lifted and failure_id:
        raise click.ClickException(
            f"{order!r} still waits for the failed job {lifted.failed_job!r}; retry that job, "
            f"or skip it with: millpond tasks skip {failure_id!r}"
        )


@command.command("skip")
@_job
@common
def skip(common: CommonOptions, job: tuple[str | None, str]) -> None:
    """Skip a failed job that holds its order value.

    ID is not the job's ID, but the FAILURE ID that `status` lists. The exit status is 1 if that
    failure holds no value, as after a skip or a retry. Nothing changes then.

    Examples:
      millpond tasks skip hooks entry-2:18c5e0a3f2b7d4109a4c1e7f03b2d865:0
    """
    app, failure_id = job
    name = failure_id.rsplit(":", 2)[0]
    if not _with_jobs(common, app, lambda tasks: tasks.skip(failure_id), name):
        raise click.ClickException(
            f"nothing was skipped: job {name!r} was already skipped or retried, or the failure ID is wrong. "
            "`millpond tasks status` lists the current ones"
        )
    _print_state(common, name, "skipped")


@command.command("signal")
@_job
@click.option("--name", required=True, help="The name that the job passes to `wait`.")
@click.option("--value", default="null", metavar="JSON", help="The value that the job receives.")
@common
def send_signal(common: CommonOptions, job: tuple[str | None, str], name: str, value: str) -> None:
    """Send a signal to a job with steps.

    The exit status is 1 if the job has already accepted this signal with a different value.

    Examples:
      millpond tasks signal shop order-17 --name approved --value '"sales"'
    """
    given = _parsed_value(value)
    if not _with_jobs(common, job[0], lambda tasks: tasks.signal(job[1], name, given), job[1]):
        raise click.ClickException(f"the job has already accepted the signal {name!r}, with another value")
    if common.as_objects:
        common.print_object({"id": job[1], "signal": name})
    else:
        print(f"{printable(job[1])} has the signal {printable(name)}")


@command.command("message")
@_job
@click.option("--channel", help="The channel that the job passes to `receive_message`.")
@click.option("--value", metavar="JSON", help="The value that the job receives. Defaults to null.")
@click.option(
    "--from", "source", metavar="ID", help="Resend the message in this millpond.unread_message job."
)
@click.option("--idempotency-key", metavar="KEY", help="Ignore duplicate messages with this key.")
@common
def send_message(
    common: CommonOptions,
    job: tuple[str | None, str],
    *,
    channel: str | None,
    value: str | None,
    source: str | None,
    idempotency_key: str | None,
) -> None:
    """Send a message on a channel to a job with steps. The job receives each message once, in order.

    With --idempotency-key, repeating the command has no effect and fails only if the value differs.

    Examples:
      millpond tasks message shop order-17 --channel chat --value '"yes"' --idempotency-key click-17
      millpond tasks message shop order-18 --from 5d41c09be7a2f3865d41c09be7a2f386
    """
    app, name = job
    if (channel is None and source is None) or (value is not None and source is not None):
        raise click.UsageError("give either --channel and --value, or --from")
    given = _parsed_value(value or "null")

    async def send(tasks: JobCalls) -> tuple[str, bool]:
        if source is None:
            assert channel is not None, "that is checked above"
            return channel, await tasks.send_message(name, channel, given, idempotency_key=idempotency_key)
        return await tasks._resend(source, name, channel)  # noqa: SLF001 - only for this command

    channel, is_new = _with_jobs(common, app, send, name)
    if common.as_objects:
        common.print_object({"id": name, "channel": channel, "is_new": is_new})
    else:
        has = "has" if is_new else "already had"
        print(f"{printable(name)} {has} the message on the channel {printable(channel)}")


def _parsed_value(text: str) -> Any:
    try:
        return json.loads(text)
    except ValueError as error:
        raise click.UsageError(f"""--value is not JSON; write a text as '"Ann"': {error}""") from None


@command.command("purge-failed")
@click.argument("app", required=False)
@click.option("--queue", metavar="QUEUE", help="Only jobs in this queue.")
@common
def purge_failed(common: CommonOptions, app: str | None, queue: str | None) -> None:
    """Discard all failed jobs in APP.

    Examples:
      millpond tasks purge-failed shop --queue images
    """
    count = _with_jobs(common, app, lambda tasks: tasks.purge_failed(queue=queue))
    if common.as_objects:
        common.print_object({"purged": count})
    else:
        print(f"purged {counted(count, 'job')}")


@command.command("erase")
@click.argument("app")
@click.argument("ids", nargs=-1, metavar="[ID]...")
@click.option(
    "--field",
    multiple=True,
    metavar="NAME=VALUE",
    help="Jobs with this argument, such as order.id=17. Can be repeated.",
)
@click.option("--dry-run", is_flag=True, help="List the jobs without changing anything.")
@erase_options
def erase(
    common: CommonOptions, app: str, ids: tuple[str, ...], *, field: tuple[str, ...], dry_run: bool
) -> None:
    """Permanently erase jobs of APP from every disk, with their children and unread messages.

    Unfinished jobs are cancelled first, and need a worker if they have steps to undo. Schedules with the
    argument are removed. If anything remains, the command says so and fails. It can be interrupted and
    repeated. There is no confirmation prompt, so try --dry-run first.

    Examples:
      millpond tasks erase shop --field customer=ann --dry-run
      millpond tasks erase shop --field customer=ann --field customer=bob
      millpond tasks erase shop order-17 order-18
    """
    if not ids and not field:
        raise click.UsageError("give the IDs of jobs after the app's name, or --field")
    timeout = ERASE_SECONDS if common.timeout is None else common.timeout
    erasure = _with_jobs(
        common,
        app,
        lambda tasks: tasks.erase(
            ids, field=field, dry_run=dry_run, progress=ErasureProgress(), timeout=timeout
        ),
    )
    say_unmatched("job IDs", [it for it in erasure.unmatched if it in ids])
    say_unmatched("fields", [it for it in erasure.unmatched if it in field])
    if common.as_objects:
        common.print_object(erasure.as_dict())
        return
    counts = f"{counted(len(erasure.jobs), 'job')} and {counted(len(erasure.schedules), 'schedule')}"
    for name in (*erasure.jobs, *erasure.schedules) if dry_run else ():
        print(printable(name))
    print(f"{'would erase' if dry_run else 'erased'} {counts}, in {counted(erasure.records, 'record')}")
    for task, count in erasure.tasks.items():
        print(f"  {printable(task)}: {counted(count, 'job')}")


@command.command("delete")
@click.argument("app")
@click.option("--force", is_flag=True, help="Also discard unfinished jobs.")
@common
def delete(common: CommonOptions, app: str, force: bool) -> None:
    """Permanently delete APP with all its topics, jobs, results and schedules.

    Stop its workers and callers first. For an app that stores its jobs in a directory, delete the directory.

    Examples:
      millpond tasks delete shop
    """

    async def work(client: Client) -> list[str]:
        from millpond.tasks import TaskAdmin  # noqa: PLC0415 - --help does not need it

        async with TaskAdmin(client, app) as tasks:
            return await tasks.delete(force=force)

    topics = with_client(common, work)
    if common.as_objects:
        common.print_object({"app": app, "deleted": topics})
    else:
        print(f"deleted the app {printable(app)} with {counted(len(topics), 'topic')}")


def _print_state(common: CommonOptions, name: str, state: str) -> None:
    if common.as_objects:
        common.print_object({"id": name, "state": state})
    else:
        print(f"{printable(name)} is {state}")


@command.command("schedules")
@click.argument("app", required=False)
@click.option("--prefix", default="", metavar="TEXT", help="Only schedules whose ID starts with TEXT.")
@click.option(
    "--limit",
    type=click.IntRange(1, 10_000),
    default=100,
    show_default=True,
    help="Maximum number of results.",
)
@click.option("--after", metavar="ID", help="Only schedules after this one, for pagination.")
@common
def list_schedules(common: CommonOptions, app: str | None, **wanted: Any) -> None:
    """List the schedules that APP created at runtime.

    Examples:
      millpond tasks schedules shop --prefix report-
    """
    found = _with_jobs(common, app, lambda tasks: tasks.schedules(**wanted))
    if common.as_objects:
        for each in found:
            common.print_object(each.as_dict())
        return
    rows = [
        (it.id, it.task, it.cron or f"every {it.every:g} s", it.timezone, time_text(it.next_at) or "paused")
        for it in found
    ]
    print_table("ID TASK WHEN TIMEZONE NEXT".split(), rows)


@command.command("schedule")
@click.argument("action", type=click.Choice(("pause", "resume", "remove")))
@_job
@common
def change_schedule(common: CommonOptions, action: str, job: tuple[str | None, str]) -> None:
    """Pause, resume or remove a schedule created at runtime.

    Examples:
      millpond tasks schedule pause shop report-7
    """
    app, name = job

    async def change(tasks: JobCalls) -> bool:
        calls = {
            "pause": tasks.pause_schedule,
            "resume": tasks.resume_schedule,
            "remove": tasks.remove_schedule,
        }
        return await calls[action](name)

    if not _with_jobs(common, app, change):
        raise click.ClickException(f"there is no schedule {name!r}; `millpond tasks schedules` lists them")
    _print_state(common, name, f"{action}d")
