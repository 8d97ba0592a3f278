"""Sets up Django with the project `shop`, in this process and in workers. Tests import it before `shop`."""

import os
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import django
import pytest

from millpond._local.ports import free_ports
from tests.support.waiting import WAIT_SECONDS, block_until

if "POSTGRES_BIN" not in os.environ:
    pytest.skip("it needs PostgreSQL, and a process of its own: make django", allow_module_level=True)

ROOT = Path(__file__).parents[3]
PORT = free_ports(1)[0]

os.environ |= {"PGHOST": "127.0.0.1", "PGPORT": str(PORT), "PGUSER": "test"}
os.environ["DJANGO_SETTINGS_MODULE"] = "tests.integration.databases.shop.settings"
django.setup()


@contextmanager
def workers(directory, *options, count=1):
    """Run `manage.py millpond_work` during the block, which gets a function for what they have logged."""
    command = [sys.executable, "-m", "django", "millpond_work", "--processes=1", *options]
    path = directory / "workers.log"
    with path.open("w") as log:
        processes = [subprocess.Popen(command, cwd=ROOT, stdout=log, stderr=log) for _ in range(count)]

    def have_started():
        assert [process.poll() for process in processes] == [None] * count
        return path.read_text().count("Working on app shop") == count

    try:
        block_until(have_started)
        yield path.read_text
    finally:
        for process in processes:
            process.send_signal(signal.SIGTERM)
        statuses = [process.wait(WAIT_SECONDS) for process in processes]
        print(path.read_text())
    assert statuses == [0] * count
