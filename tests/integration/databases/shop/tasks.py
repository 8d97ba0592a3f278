"""Tasks of the project's app, of an app of its own, and of Django's framework."""

import asyncio
import os
import time
from contextlib import nullcontext

from django.db import transaction
from django.dispatch import receiver

from millpond.django import app
from millpond.django.framework import signals
from millpond.tasks import App, current
from tests.integration.databases.shop.models import Note

try:
    from django.tasks import task
except ImportError:
    from django_tasks import task

own_app = App("own", timeout=90)


@app.task(retries=0)
def note(text: str) -> str:
    return Note.objects.create(text=text).text


@app.task(retries=0)
async def note_in_coroutine(text: str) -> str:
    return (await Note.objects.acreate(text=text)).text


@app.task(retries=0)
async def note_in_step(text: str) -> str:
    return await current().astep("note", lambda: Note.objects.create(text=text).text)


@app.task(retries=0, run_in="process")
def note_in_process(text: str) -> str:
    return Note.objects.create(text=text).text


@own_app.task(retries=0, run_in="process")
def note_in_own_app(text: str) -> str:
    return Note.objects.create(text=text).text


@app.on_failure
def note_failure(failure):
    if "watched" in str(failure.arguments):
        Note.objects.create(text=f"{failure.id} {failure.type} {failure.is_final}")


@app.on_failure
async def note_failure_in_coroutine(failure):
    if "watched" in str(failure.arguments):
        await Note.objects.acreate(text=f"{failure.id} {failure.type} {failure.is_final}")


@app.task(unique="{text}")
def note_once(text: str) -> str:
    return note(text)


@app.task(unique="{text}")
def approve(text: str) -> str:
    current().emit(text)
    return current().wait("answer", str)


@app.task
def note_in_transaction(where: str) -> str:
    with transaction.atomic() if where == "around" else nullcontext():
        return current().step("note", transaction.atomic(lambda: note(where)))


@app.task
def count_notes() -> int:
    return Note.objects.count()


@app.task
def leave_transaction_open() -> None:
    transaction.atomic().__enter__()
    note("never committed")


@task
def echo(first, second=None, *more, named: "Unknown" = None, **others):  # noqa: F821 - Django ignores it
    return first, second, more, named, others


@task(takes_context=True)
async def describe(context, seconds=0):
    await asyncio.sleep(seconds)
    result = context.task_result
    return [result.id, result.status, result.args, result.task.priority, await Note.objects.acount()]


@task
def divide(number):
    return 1 / number


@task(backend="judge")
def divide_elsewhere(number):
    return 1 / number


@task(backend="patient", limit=1, rate=1000)
def divide_patiently(number):
    return 1 / number


@task
def return_object():
    return object()


@task(takes_context=True, retries=[0, 0])
def succeed_at(context, attempt):
    if context.attempt < attempt:
        raise KeyError(context.attempt)
    return len(context.task_result.errors)


@task
def wait_for_note(text):
    while not Note.objects.filter(text=text).exists():
        time.sleep(0.01)


@task(time_limit=2)
def outlast():
    while not current().cancelled:
        time.sleep(0.01)


@task(run_in="process")
def process_and_notes():
    return os.getpid(), Note.objects.count()


@task(unique="{user}")
def remind(user, text):
    return text


@task(every=3600)
def hourly():
    return "an hour has passed"


@receiver([signals.task_enqueued, signals.task_started, signals.task_finished])
def note_signal(signal, task_result, **_):
    name = next(name for name, value in vars(signals).items() if value is signal)
    Note.objects.using("other").create(text=f"{task_result.id} {name} {task_result.status}")


@task
def nap() -> None:
    current().sleep("nap", 1)
