"""Asks Celery's workers which tasks they run, for a drain (rule M5).

Celery acknowledges a task before it runs, unless the task has `acks_late`. So no queue knows of that task.
The question is that of `celery inspect active`, in the form that `millpond.celery.exchanges` gives it. It
needs no Celery in this process.
"""

from __future__ import annotations

import asyncio
import json
import re
import uuid
from contextlib import suppress
from typing import Final

from millpond.client import Client
from millpond.wire.errors import MillpondError

COMMANDS: Final = re.compile(r".*(\.pidbox|_pidbox-[0-9a-f]{16})")
"""Matches the topic of an exchange for commands, also if its name had to be escaped."""
ANSWER_SECONDS: Final = 3.0
"""How long the workers have for their answers. One with the pool `solo` answers only between two tasks."""
FURTHER_ANSWERS_SECONDS: Final = 0.5
"""The wait after as many answers as the queues have workers. A worker without a queue answers too."""


async def unfinished_work(source: Client, namespace: str, workers: int) -> list[str]:
    """Return a sentence for each acknowledged task that one of a namespace's `workers` runs, and one for the
    workers that do not answer. So the result is empty only if no such task runs.
    """
    try:
        answers = await _ask(source, namespace, workers)
    except MillpondError as error:
        return [f"Celery's workers of {namespace} could not be asked for their running tasks: {error}"]
    found = sorted(sentence for answer in answers for sentence in answer)
    if len(answers) < workers:
        silent = f"{workers - len(answers)} of the {workers} Celery workers of {namespace}"
        found.append(f"{silent} did not answer; a task that still ran there does not run again")
    return found


async def _ask(source: Client, namespace: str, workers: int) -> list[list[str]]:
    """Return the answers that come in time."""
    names = [topic.name for topic in await source.admin.list_topics()]
    exchanges = [name for name in names if name.startswith(f"{namespace}.exchange-")]
    commands = [name for name in exchanges if COMMANDS.fullmatch(name)]
    if not commands:
        return []
    ticket = uuid.uuid4().hex
    answers = []
    # Which topic gets the answers depends on the workers' `global_keyprefix`, so all are read.
    async with (
        source.consumer(*exchanges, start="end", on_gap="warn") as consumer,
        source.producer() as producer,
    ):
        for topic in commands:
            await producer.send(topic, _question(ticket))
        with suppress(TimeoutError):
            async with asyncio.timeout(ANSWER_SECONDS) as timeout:
                async for record in consumer:
                    if record.key != ticket.encode():
                        continue
                    with suppress(ValueError, TypeError, LookupError, AttributeError):  # it is not JSON
                        answers.append(_tasks_in(record.value or b""))
                    if len(answers) == workers:
                        timeout.reschedule(source.connection.loop.time() + FURTHER_ANSWERS_SECONDS)
    return answers


def _question(ticket: str) -> bytes:
    """Return a message of kombu, whose answers go to the default exchange with `ticket` as their key."""
    command = {
        "method": "active",
        "arguments": {"safe": True},  # without the tasks' arguments, which may be large
        "reply_to": {"exchange": "", "routing_key": ticket},
        "ticket": ticket,
    }
    message = {
        "body": json.dumps(command),
        "content-type": "application/json",
        "content-encoding": "utf-8",
        "headers": {},
        "properties": {"delivery_info": {}},
    }
    return json.dumps(message).encode()


def _tasks_in(answer: bytes) -> list[str]:
    """Describe the acknowledged tasks of an answer. The others are still leased, and are found as such."""
    return [
        f"Celery's task {task['name']}[{task['id']}] was still running on {worker}; "
        "it does not run again, and its result and the rest of its chain are lost"
        for worker, tasks in json.loads(json.loads(answer)["body"]).items()
        for task in tasks
        if task["acknowledged"]
    ]
