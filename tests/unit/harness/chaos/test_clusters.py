"""A chaos run does not damage a cluster that it did not create."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest
from docker.errors import APIError

from tests.chaos import clusters
from tests.chaos.__main__ import parse
from tests.chaos.containers import PROJECT_LABEL, ChaosError, Containers


def _engine_with(kind: str, name: str, project: str | None) -> Mock:
    found = {kind: [{"Name": name, "Names": [f"/{name}"], "Labels": project and {PROJECT_LABEL: project}}]}
    engine = Mock()
    engine.api.containers.return_value = found.get("container", [])
    engine.api.volumes.return_value = {"Volumes": found.get("volume")}
    engine.api.networks.return_value = found.get("network", [])
    return engine


@pytest.mark.parametrize(
    ("kind", "name", "project"),
    [
        ("container", "my-shop-broker-1-1", "my-shop"),
        ("network", "my-shop_clients", "my-shop"),
        ("volume", "my-shop_data-1", None),
        ("volume", "myshop_data-1", "myshop"),
    ],
)
def test_compose_never_runs_on_an_existing_project(
    kind: str, name: str, project: str | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(clusters, "_compose", compose := Mock())
    cluster = clusters.temporary(_engine_with(kind, name, project), parse(["--project=my-shop"]), tmp_path)
    with pytest.raises(ChaosError, match=name), cluster:
        pass
    compose.assert_not_called()


def test_another_project_is_not_in_the_way() -> None:
    assert not clusters.resources_of(_engine_with("volume", "millpond_data-1", "millpond"), "millpond-chaos")


@pytest.mark.parametrize(
    "arguments",
    [
        "--running --plant-loss",
        "--running --nemesis=cut",
        "--project=Millpond",
        "--project=",
        "--minutes=nan",
    ],
)
def test_unsafe_options_are_rejected(arguments: str) -> None:
    with pytest.raises(SystemExit):
        parse(arguments.split())


def test_a_running_cluster_only_gets_kills_restarts_and_pauses() -> None:
    assert set(parse(["--running"]).faults) == {"kill", "term", "pause"}


def test_a_broker_that_cannot_start_does_not_keep_the_others_down(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.chaos.containers.HEAL_RETRY_SECONDS", 0)
    ports = {"7070/tcp": [{"HostIp": "127.0.0.1", "HostPort": "1"}]}
    brokers = {it: Mock(id=it, status="running", ports=ports, attrs={"Config": {"Env": []}}) for it in "123"}
    engine = Mock()
    engine.containers.list.side_effect = [[broker] for broker in brokers.values()]
    engine.containers.get = brokers.get
    containers = Containers(engine, "shop")
    broken, paused, killed = brokers.values()
    broken.status, paused.status, killed.status = "exited", "paused", "exited"
    broken.start.side_effect = APIError("its port is in use")
    with pytest.raises(ChaosError, match="cannot restore broker-1"):
        containers.heal()
    paused.unpause.assert_called()
    killed.start.assert_called()
