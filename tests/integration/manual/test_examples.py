"""The examples in docs/examples do what their pages say. Each runs in a directory of its own."""

from __future__ import annotations

import json
import os
import shutil
import signal
import socket
import sqlite3
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from millpond._local.ports import free_ports
from millpond.testing import LocalCluster
from tests.integration.manual.quickstart import localhost
from tests.support.assistant import copy_example

EXAMPLES = Path(__file__).parents[3] / "docs" / "examples"
WAIT_SECONDS = 60


class Example:
    """The files of one example, and what is done with them."""

    def __init__(self, name: str, directory: Path, cluster: LocalCluster) -> None:
        for file in (EXAMPLES / name).glob("*.py"):
            shutil.copy(file, directory)
        self.directory = directory
        self.environment = os.environ | {"MILLPOND_BOOTSTRAP": localhost(cluster)}

    def run(self, *words: str, **variables: str) -> str:
        """A program to its end; what it has printed."""
        done = subprocess.run(
            [sys.executable, *words],
            cwd=self.directory,
            env=self.environment | variables,
            stdout=subprocess.PIPE,
            text=True,
            timeout=WAIT_SECONDS,
            check=True,
        )
        return done.stdout

    def work(self, *words: str) -> str:
        """`millpond work`, until everything is done that is there."""
        return self.run("-m", "millpond", "work", *words, "--no-follow")

    @contextmanager
    def running(self, *words: str) -> Iterator[None]:
        process = subprocess.Popen([sys.executable, *words], cwd=self.directory, env=self.environment)
        try:
            yield
        finally:
            process.send_signal(signal.SIGTERM)
            process.wait(WAIT_SECONDS)

    def query(self, database: str, question: str) -> list[tuple[object, ...]]:
        with closing(sqlite3.connect(self.directory / database)) as connection:
            return connection.execute(question).fetchall()


@pytest.fixture
def example(request: pytest.FixtureRequest, tmp_path: Path, millpond_cluster: LocalCluster) -> Example:
    return Example(request.param, tmp_path, millpond_cluster)


def until(holds: Callable[[], bool]) -> None:
    deadline = time.monotonic() + WAIT_SECONDS
    while not holds():
        assert time.monotonic() < deadline
        time.sleep(0.02)


@pytest.mark.parametrize("example", ["image-workers"], indirect=True)
def test_pictures_become_thumbnails_and_a_damaged_one_a_dead_letter(example: Example, sync_client) -> None:
    example.run("paint.py", "3")
    pictures = example.directory / "pictures"
    (pictures / "damaged.ppm").write_bytes(b"P6 2 2 255\n123")
    example.run("upload.py", *map(str, pictures.glob("*.ppm")))
    example.work("images", "thumbnails:make", "--group", "thumbnails", "--concurrency", "2")
    found = {path.name: path.read_bytes() for path in pictures.glob("*.thumb.ppm")}
    assert found.keys() == {f"{number}.thumb.ppm" for number in range(3)}
    assert found["2.thumb.ppm"].startswith(b"P6 64 64 255\n\0\0\2\4\0\2")
    until(lambda: sync_client.admin.peek("images", "thumbnails", state="dead") != [])
    (dead,) = sync_client.admin.peek("images", "thumbnails", state="dead")
    assert dead.reason == "damaged.ppm: a part of the picture is missing"


@pytest.mark.parametrize("example", ["user-events"], indirect=True)
def test_events_of_each_user_are_applied_in_order(example: Example) -> None:
    users = [f"user-{number}" for number in range(40)]
    example.run("publish.py", *users, "xaver")
    example.run("follow.py", "--once")
    rows = example.query("users.db", "SELECT * FROM users")
    assert sorted(rows) == sorted((user, "new@example.com", "team") for user in users)


@pytest.mark.parametrize("example", ["webhooks"], indirect=True)
def test_one_customer_is_retried_paused_and_replayed_alone_and_in_order(
    example: Example, sync_client
) -> None:
    def received(customer: str) -> list[str]:
        log = example.directory / f"{customer}.log"
        return log.read_text().split() if log.exists() else []

    def is_listening() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    def queue(*words: str) -> str:
        return example.run("-m", "millpond", "queue", *words)

    (port,) = free_ports(1)
    example.environment["PORT"] = str(port)
    (example.directory / "acme.down").touch()
    example.run("hooks.py", "acme", "created", "paid", "shipped")
    example.run("hooks.py", "zenith", "created", "paid")
    with example.running("customers.py"):
        until(is_listening)
        with example.running("-m", "millpond", "work", "webhooks", "hooks:deliver", "--group", "deliver"):
            until(lambda: received("zenith") == ["created", "paid"])
            until(lambda: sync_client.admin.describe_queue("webhooks", "deliver").waiting == 3)
            until(lambda: sync_client.admin.describe_queue("webhooks", "deliver").blocked != ())
            (blocked,) = json.loads(queue("describe", "webhooks", "-o", "json"))["blocked"]
            assert (blocked["key"], blocked["attempts"], "503" in blocked["reason"]) == ("acme", 1, True)
            assert f"acme retry {blocked['id']} 1" in " ".join(queue("describe", "webhooks").split())
            assert queue("retry", "webhooks", "--key", "zenith") == "retried 0 messages\n"
            (example.directory / "acme.down").unlink()
            assert queue("retry", "webhooks", "--key", "acme") == "retried 1 message\n"
            until(lambda: received("acme") == ["created", "paid", "shipped"])

            queue("pause", "webhooks", "--key", "acme")
            example.run("hooks.py", "acme", "refunded", "closed")
            example.run("hooks.py", "zenith", "shipped")
            until(lambda: received("zenith") == ["created", "paid", "shipped"])
            assert json.loads(queue("keys", "webhooks", "-o", "json")) == {
                "key": "acme",
                "waits_for": "resume",
            }
            assert len(received("acme")) == 3
            queue("resume", "webhooks", "--key", "acme")
            events = ["created", "paid", "shipped", "refunded", "closed"]
            until(lambda: received("acme") == events)
            until(lambda: sync_client.admin.describe_queue("webhooks", "deliver").oldest_seconds == 0)

            queue("replay", "webhooks", "--key", "acme", "--since", "-1h")
            until(lambda: received("acme") == events * 2)
            assert len(received("zenith")) == 3


@pytest.mark.parametrize("example", ["sign-in"], indirect=True)
def test_a_website_learns_who_its_visitors_are(example: Example, sync_client) -> None:
    example.run("-c", "import accounts; accounts.add('s3cret', 'Ann')")
    sync_client.admin.create_topic("who-is", config={"retention_ms": 60_000})
    with example.running("-m", "millpond", "work", "who-is", "accounts:who_is", "--group", "accounts"):
        until(lambda: sync_client.admin.list_queues("who-is") != [])
        printed = example.run("website.py", "s3cret", "wrong")
    assert printed.splitlines() == ["200 Hello Ann", "401 PermissionError: nobody has this token"]


@pytest.mark.parametrize("example", ["emails"], indirect=True)
def test_emails_that_failed_are_sent_once_the_program_is_fixed(example: Example, sync_client) -> None:
    example.environment["SMTP"] = f"127.0.0.1:{free_ports(1)[0]}"
    inbox, program = example.directory / "inbox.txt", example.directory / "mailer.py"
    sync_client.admin.create_topic("signups")
    with sync_client.producer() as producer:
        producer.send("signups", b'{"signup": "s-1", "email": "ann@example.com", "name": "Ann"}')
        producer.send("signups", b'{"signup": "s-2", "email": "bob@example.com"}')
    worker = ("-m", "millpond", "work", "signups", "mailer:welcome", "--group", "mailer", "--json")
    with example.running("inbox.py"):
        with example.running(*worker, "--retries", "0.1s"):
            until(lambda: inbox.exists() and sync_client.admin.peek("signups", "mailer", state="dead") != [])
        assert [line for line in inbox.read_text().splitlines() if "Dear" in line] == ["Dear Ann,"]
        page, text = (EXAMPLES / "emails" / "README.md").read_text(), program.read_text()
        wrong, fixed = "customer['name']", "customer.get('name', 'customer')"
        assert f"`{wrong}`" in page
        assert f"`{fixed}`" in page
        program.write_text(text.replace(wrong, fixed))
        with example.running(*worker):
            assert sync_client.admin.redrive("signups", "mailer", reason="KeyError: 'name'") == 1
            until(lambda: "Dear customer," in inbox.read_text())
    assert inbox.read_text().count("Dear") == 2


@pytest.mark.parametrize("example", ["unpaid-orders"], indirect=True)
def test_an_order_is_cancelled_unless_it_is_paid(example: Example, sync_client) -> None:
    example.run("shop.py", "order", "17")
    assert [each.id for each in sync_client.admin.list_scheduled("unpaid")] == ["order-17"]
    assert example.run("shop.py", "pay", "17") == "order 17 is paid\n"
    assert sync_client.admin.list_scheduled("unpaid") == []
    example.run("shop.py", "order", "18", PAY_WITHIN="0.1")
    until(lambda: sum(sync_client.admin.list_offsets("unpaid", at="end").values()) == 1)
    assert "order 18 is cancelled" in example.work("unpaid", "shop:cancel_unpaid", "--group", "shop")
    assert example.run("shop.py", "pay", "18") == "order 18 is not open any more\n"
    assert sorted(example.query("shop.db", "SELECT * FROM orders")) == [("17", "paid"), ("18", "cancelled")]


@pytest.mark.parametrize("example", ["mqtt-readings"], indirect=True)
def test_readings_of_sensors_wait_until_they_are_stored(example: Example, sync_client) -> None:
    command = (sys.executable, "-m", "millpond", "gateway", "--mqtt", "127.0.0.1:0", "-o", "json")
    with subprocess.Popen(command, env=example.environment, stdout=subprocess.PIPE, text=True) as gateway:
        try:
            example.environment["MQTT"] = json.loads(gateway.stdout.readline())["mqtt"]
            readings = example.directory / "readings.txt"
            with example.running("worker.py", "storage-1"):
                until(lambda: "storage" in [each.group for each in sync_client.admin.list_queues()])
                example.run("sensor.py", "kitchen", '{"celsius": 21.5}', "broken")
                until(lambda: sync_client.admin.peek("readings", "storage", state="dead") != [])
            example.run("sensor.py", "attic", '{"celsius": 7}', '{"celsius": 8}')  # nobody is there
            with example.running("worker.py", "storage-2"):
                until(lambda: readings.read_text().count("\n") == 3)
            assert readings.read_text().splitlines() == ["21.5", "7.0", "8.0"]
            (dead,) = sync_client.admin.peek("readings", "storage", state="dead")
            assert dead.reason.startswith("sensors/kitchen/temperature: Expecting value")
            with example.running("worker.py", "storage-3"):
                example.run("sensor.py", "attic", "{}", "[]", '{"celsius": null}', '{"celsius": 9}')
                until(lambda: readings.read_text().endswith("9.0\n"))
                until(lambda: len(sync_client.admin.peek("readings", "storage", state="dead")) == 4)
        finally:
            gateway.terminate()


@pytest.mark.parametrize("example", ["assistant"], indirect=True)
def test_an_import_gathers_its_texts_and_leaves_out_the_one_that_the_model_cannot_take(
    example: Example,
) -> None:
    copy_example(example.directory)
    (example.directory / "texts").write_text(
        "\n".join([*(f"text {number}" for number in range(200)), "poison"])
    )
    with example.running("-m", "millpond", "tasks", "run", "assistant:app"):
        left_out, stored = example.run("embed_lines.py", "texts").splitlines()
    assert left_out.startswith("left out 'poison'")
    assert stored == "stored 200 of 201"
    vectors = {
        text: json.loads(vector) for text, vector in example.query("vectors.db", "SELECT * FROM vectors")
    }
    assert all(length == len(text) for text, (length, _) in vectors.items())
    assert max(gathered for _, gathered in vectors.values()) > 1


@pytest.mark.parametrize("example", ["bank"], indirect=True)
def test_an_invalid_order_does_not_stop_the_bank(example: Example, sync_client) -> None:
    order = {"id": 1, "from": "ann", "to": "bob", "cents": 250}
    changes = ({"cents": "250"}, {"cents": -1}, {"to": None}, {"in_seconds": "soon"}, {})
    *invalid, valid = b"broken", *(json.dumps(order | each).encode() for each in changes)

    def values(topic: str) -> list[bytes]:
        with sync_client.consumer(topic, stop="end") as consumer:
            return sorted(record.value for record in consumer)

    for topic in ("transfers", "statements"):
        sync_client.admin.create_topic(topic, exist_ok=True)
    with sync_client.producer() as producer:
        for value in (*invalid, valid):
            producer.send("transfers", value, partition=0)
    with example.running("bank.py"):
        until(lambda: values("statements") != [])
    assert [json.loads(each) for each in values("statements")] == [order | {"paid": True}]
    assert values("rejected") == sorted(invalid)
