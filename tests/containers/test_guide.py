"""Follows "Run in Docker" in a checkout that has never seen `make up`."""

import re
import urllib.error
import urllib.request

import pytest
from confluent_kafka import Producer

import millpond.sync
from tests.containers.project import BOOTSTRAP, SECONDS_MAX, checked_writes
from tests.support.mqtt_client import MqttClient
from tests.support.recipes import ROOT, blocks_of, recipe
from tests.support.waiting import block_until

pytestmark = pytest.mark.timeout(2 * SECONDS_MAX)

README = [block.text for block in blocks_of(ROOT / "README.md")]
DIRECT = """\
import re, sys, urllib.request, millpond.sync

def direct_streams(address):
    with urllib.request.urlopen(f"http://{address}/metrics", timeout=10) as response:
        return float(re.search(r"^millpond_direct_streams\\S* (.*)", response.read().decode(), re.M)[1])

with millpond.sync.connect() as client, client.producer() as producer:
    client.admin.create_topic("busy", partitions=3, exist_ok=True)
    for _ in range(100):
        for number in range(60):
            producer.send("busy", b"x", partition=number % 3)
        if all(map(direct_streams, sys.argv[1:])):
            sys.exit(print("direct"))
"""


def test_one_cluster_serves_the_host_and_containers_and_survives_a_kill(project, tmp_path):
    project.check_out()
    project.run("docker image rm --no-prune millpond:compose || true")
    assert "tunnel" not in project.run(recipe("docker.md", "docker compose up -d --wait"))
    _check_versions(project)
    _check_direct_connections(project)
    _check_gateways()
    _check_application(project, tmp_path / "shop")
    with millpond.sync.connect(BOOTSTRAP) as client, checked_writes(client):
        project.run("docker compose kill broker-1")
    project.run("docker compose start broker-1; millpond cluster wait")


def _check_versions(project):
    listing = "import importlib.metadata as m; [print(f'{d.name}=={d.version}') for d in m.distributions()]"
    installed = project.run('docker compose exec gateway python -c "$CODE"', CODE=listing)
    unpinned = set(installed.lower().replace("_", "-").split())
    unpinned -= set((ROOT / "constraints.txt").read_text().split())
    assert [each.partition("=")[0] for each in unpinned] == ["millpond"]


def _check_direct_connections(project):
    for python, metrics in (
        ("python", "127.0.0.1:27072 127.0.0.1:27082 127.0.0.1:27092"),
        ("docker compose exec gateway python", "broker-1:7072 broker-2:7072 broker-3:7072"),
    ):
        block_until(lambda: not any(map(_has_direct_streams, (27072, 27082, 27092))))
        assert project.run(f'{python} -c "$CODE" $METRICS', CODE=DIRECT, METRICS=metrics) == "direct\n"


def _has_direct_streams(port):
    return re.search(r"^millpond_direct_streams\S* [1-9]", _get(port, "/metrics"), re.MULTILINE)


def _get(port, path, host="localhost"):
    request = urllib.request.Request(f"http://127.0.0.1:{port}{path}", headers={"Host": host})
    with urllib.request.urlopen(request, timeout=30) as response:
        return response.read().decode()


def _check_gateways():
    assert "busy" in _get(27075, "/v1/topics")
    with pytest.raises(urllib.error.HTTPError, match="403") as rejected:
        _get(27075, "/v1/topics", host="other.example")
    rejected.value.close()
    with MqttClient("127.0.0.1:27076") as device:
        assert device.publish("readings", b"21") == 0
    errors = []
    producer = Producer({"bootstrap.servers": "127.0.0.1:27077"})
    producer.produce("busy", b"from Kafka", on_delivery=lambda error, _: errors.append(error))
    producer.flush(30)
    producer.close()
    assert errors == [None]


def _check_application(project, directory):
    network = "build: {context: ., network: '${MILLPOND_BUILD_NETWORK:-default}'}"
    directory.mkdir()
    for name, text in {
        "compose.yaml": project.adapt(recipe("docker.md", "x-app:")).replace("build: .", network),
        "shop.py": recipe("docker.md", "from flask"),
        "Dockerfile": recipe("docker.md", "FROM python"),
        "store.py": _readme("# store.py")[0],
    }.items():
        (directory / name).write_text(text)

    def run(script, **environment):
        return project.run(script, cwd=directory, COMPOSE_PROJECT_NAME=f"{project.name}-shop", **environment)

    try:
        assert '{"greeting":"Hello, Ann"}' in run(recipe("docker.md", "pip wheel"))
        assert "tunnel" not in run("docker compose logs")
        run("docker cp store.py $(docker compose ps -q web):/app")
        run("docker compose exec -d web millpond tasks run store:app")
        task, task_output = _readme("from store import")
        log, log_output = _readme("import asyncio")
        for python, events in (
            ("python", log_output),
            ("docker compose exec web python", "2 packed\n3 sent\n"),
        ):
            assert run(f'{python} -c "$CODE"', CODE=task) == task_output
            assert run(f'{python} -c "$CODE"', CODE=log) == events
    finally:
        run("docker compose down --timeout 1 --rmi local")


def _readme(start):
    """Return a program of the README and the block after it."""
    (index,) = (index for index, text in enumerate(README) if text.startswith(start))
    return README[index], README[index + 1]


def test_a_single_broker_serves_the_host_and_its_network(project):
    name = project.name
    start = recipe("docker.md", "docker run").replace("millpond-data", name)
    start = start.replace(
        "--name millpond", f"--name {name} --network {name} -e MILLPOND_BROKER__LISTEN=0.0.0.0:7070"
    )
    project.check_out()
    project.run(f"docker compose build; docker network create {name}")
    try:
        project.run(start)
        block_until(lambda: "(healthy)" in project.run(f"docker ps --filter name={name}"))
        project.run(
            "millpond topic create t; echo hi | millpond produce t", MILLPOND_BOOTSTRAP="127.0.0.1:27070"
        )
        read = f"docker run --rm --network {name} millpond:compose consume t --no-follow -b {name}:7070"
        assert project.run(read) == "hi\n"
    finally:
        project.run(f"docker rm --force {name}; docker volume rm {name}; docker network rm {name}")
