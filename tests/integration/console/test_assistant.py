"""The page of the example `assistant` in a real browser."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from contextlib import ExitStack, closing

from playwright.sync_api import expect

from millpond._local.ports import free_ports
from millpond.testing import LocalCluster
from tests.support.assistant import copy_example
from tests.support.waiting import block_until


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def test_the_page_has_one_whole_answer_after_its_site_and_the_worker_were_killed(browser, tmp_path):
    copy_example(tmp_path)
    (tmp_path / "hold").touch()
    (port,) = free_ports(1)

    def start(*words, **variables):
        environment = os.environ | {"MILLPOND_BOOTSTRAP": cluster.bootstrap} | variables
        process = subprocess.Popen([sys.executable, "-m", *words], cwd=tmp_path, env=environment)
        stack.enter_context(process)
        stack.callback(process.kill)
        return process

    def start_site():
        process = start("uvicorn", "chat_site:site", "--port", str(port), "--log-level", "warning")
        block_until(lambda: is_listening(port))
        return process

    with LocalCluster() as cluster, ExitStack() as stack:
        worker = start("millpond", "tasks", "run", "assistant:app", ACCENT="?")
        site = start_site()
        page = stack.enter_context(closing(browser.new_page()))
        page.goto(f"http://127.0.0.1:{port}/")
        page.get_by_label("Question").fill("one <b>two</b> three four")
        page.get_by_role("button").click()
        answer = page.locator("#answer")
        expect(answer).to_have_text("one? <b>two</b>? ")

        worker.kill()
        start("millpond", "tasks", "run", "assistant:app")
        expect(answer).to_have_text("one <b>two</b> ")
        site.kill()
        site.wait()
        (tmp_path / "hold").unlink()
        start_site()
        for _ in ("live", "after a reload"):
            expect(page.locator("#state")).to_have_text("done")
            expect(answer).to_have_text("one <b>two</b> three four ")
            page.reload()
