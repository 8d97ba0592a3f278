"""Functions and handlers that tests run in the processes of a pool."""

from __future__ import annotations

import asyncio
import os
import threading
import time
from pathlib import Path

from millpond import Runner
from millpond._tracing.current import current_trace


def act(what):
    if what == "fail":
        raise ValueError("no such thing")
    if what == "crash":
        os._exit(3)
    if what == "hang":
        Runner.note(os.getpid())
        threading.Event().wait(600)
    if what == "trace":
        return current_trace().trace_id
    return threading.Lock() if what == "lock" else os.getpid()


async def wait(path):
    Runner.note(os.getpid())
    try:
        await asyncio.Event().wait()
    finally:
        path.touch()


def refuse():
    raise LookupError("no model")


def hang(message):
    Path(message.value.decode()).write_text(str(os.getpid()))
    threading.Event().wait(600)


def alone(message):
    if (
        message.take_token(50, "directory", limit=1)
        if message.offset % 2
        else message.take_slot(1, "directory")
    ):
        directory = Path(message.value.decode())
        (directory / "lock").touch(exist_ok=False)
        (directory / "lock").rename(directory / f"done-{message.offset}")


def wait_for_file(message):
    directory, name = Path(message.value.decode()), message.key.decode()
    with (directory / f"{name}.begun").open("a") as file:
        file.write(f"{os.getpid()}\n")
    while not (directory / f"{name}.go").exists():
        if message.is_cancelled:
            (directory / f"{name}.told").touch()
        time.sleep(0.01)
