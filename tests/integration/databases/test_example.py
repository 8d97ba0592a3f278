"""The Django site among the examples does what its page says."""

import os
import re
import shutil
import signal
import subprocess
import sys
import urllib.error
import urllib.request
from contextlib import ExitStack, suppress
from io import BytesIO

import pytest
from django.test.client import BOUNDARY, MULTIPART_CONTENT, encode_multipart
from PIL import Image

from millpond._local.ports import free_ports
from millpond.tasks import App
from tests.integration.databases.project import ROOT
from tests.support.waiting import WAIT_SECONDS, block_until

SITE = ROOT / "docs/examples/django-site"


def test_the_site_has_at_most_five_lines_of_glue():
    lines = [line for path in SITE.rglob("*.py") for line in path.read_text().splitlines()]
    assert 0 < sum(bool(re.search(r"millpond|\bapp\.\w", line)) for line in lines) <= 5


@pytest.mark.parametrize("engine", ["postgresql", "sqlite"])
@pytest.mark.gate
def test_an_upload_gets_an_email_and_a_thumbnail(engine, postgres, cluster, tmp_path):
    site = shutil.copytree(SITE, tmp_path / "site")
    dropped = {"DJANGO_SETTINGS_MODULE", *(["PGHOST"] if engine == "sqlite" else [])}
    environment = {name: value for name, value in os.environ.items() if name not in dropped}
    environment["PGDATABASE"] = "album"
    if engine == "postgresql":
        postgres.query("CREATE DATABASE album")
    address = f"127.0.0.1:{free_ports(1)[0]}"

    def manage(*words):
        return subprocess.Popen([sys.executable, "manage.py", *words], cwd=site, env=environment)

    def request(path, body=None):
        asked = urllib.request.Request(f"http://{address}{path}", body, {"Content-Type": MULTIPART_CONTENT})
        with suppress(urllib.error.URLError):
            try:
                with urllib.request.urlopen(asked, timeout=WAIT_SECONDS) as answer:
                    return answer.read()
            except urllib.error.HTTPError as error:
                error.close()
                assert error.code == 404  # noqa: PT017 - it need not be raised
        return None

    def upload(owner, data):
        (file := BytesIO(data)).name = "photo.png"
        body = encode_multipart(BOUNDARY, {"owner": owner, "original": file})
        return block_until(lambda: request("/photos", body)).decode().strip()

    Image.new("RGB", (640, 480), "teal").save(picture := BytesIO(), "PNG")
    assert manage("migrate").wait(WAIT_SECONDS) == 0
    with ExitStack() as stack:
        stack.callback((app := App("album", timeout=WAIT_SECONDS)).close)
        failed_before = len(app.jobs(state="failed"))
        for words in (("runserver", "--noreload", address), ("millpond_work", "--processes=1")):
            stack.callback(stack.enter_context(manage(*words)).terminate)
        upload("bob@example.org", b"not a picture")
        path = upload("ann@example.org", picture.getvalue())
        assert Image.open(BytesIO(block_until(lambda: request(path)))).size == (128, 96)
        block_until(lambda: "".join(each.read_text() for each in site.glob("mail/*")).count("\nTo: ") == 2)
        block_until(lambda: len(app.jobs(state="failed")) == failed_before + 1)
        assert app.jobs(state="failed")[0].errors[0].type == "UnidentifiedImageError"


def test_a_worker_that_reloads_outlasts_a_mistake_in_the_code(cluster, tmp_path):
    site, log = shutil.copytree(SITE, tmp_path / "site"), tmp_path / "log"
    tasks = site / "album/tasks.py"
    dropped = {"DJANGO_SETTINGS_MODULE", "PGHOST"}
    environment = {name: value for name, value in os.environ.items() if name not in dropped}
    command = [sys.executable, "manage.py", "millpond_work", "--reload"]

    def save_until(text, logged):
        """Django notices only changes after its first look at a file."""
        reloads = log.read_text().count("reloading")
        tasks.write_text(text)
        block_until(lambda: log.read_text().count("reloading") > reloads or tasks.touch())
        block_until(lambda: logged in log.read_text())

    with log.open("w") as output:
        worker = subprocess.Popen(command, cwd=site, env=environment, stderr=output, process_group=0)
    try:
        block_until(lambda: "album: 2 tasks" in log.read_text())
        code = tasks.read_text()
        save_until(f"{code}\nmistake\n", "NameError")
        save_until(f"{code}\n@app.task\ndef third(): ...\n", "album: 3 tasks")
    finally:
        os.killpg(worker.pid, signal.SIGKILL)
        worker.wait()
