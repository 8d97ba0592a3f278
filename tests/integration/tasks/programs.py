"""Runs an app's worker in a process of its own."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

PROGRAM = Path(__file__).with_name("program.py")


@contextmanager
def program(app, cwd, *arguments):
    if app.directory:
        where = {"APP": app.name, "APP_DIRECTORY": str(app.directory)}
    else:
        where = {"APP": app.name, "MILLPOND_BOOTSTRAP": app.connect_options["bootstrap"]}
    command = [sys.executable, str(PROGRAM), *arguments]
    with subprocess.Popen(
        command, env=os.environ | where, cwd=cwd, stdout=subprocess.PIPE, text=True
    ) as child:
        try:
            yield child
        finally:
            child.kill()
