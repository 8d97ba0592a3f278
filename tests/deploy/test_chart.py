"""The Helm chart: rendered by helm, and held against the schemas of Kubernetes' API."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from pathlib import Path
from typing import Any

import kubernetes_validate
import pytest
import yaml

from deploy.address import image_of
from millpond.cli.commands import apply, gateway

CHART = Path(__file__).parents[2] / "deploy" / "helm" / "millpond"
VERSIONS = ("1.28", "1.33")
"""The oldest that the chart allows, and a later one."""
OF_OPERATORS = ("monitoring.coreos.com/v1", "cert-manager.io/v1")
"""Kinds that operators define, which the API's schemas do not have."""
SECRET = {"clusterSecret": "s"}
EVERYTHING: dict[str, Any] = {
    **SECRET,
    "broker": {
        "replicas": 5,
        "antiAffinity": "preferred",
        "config": {
            "limits": {"produce_bytes_max": 268435456},
            "queues": {"webhook_networks": ["10.0.0.0/8"]},
        },
        "storage": {"className": "fast"},
        "nodeSelector": {"disk": "ssd"},
        "tolerations": [{"key": "log", "operator": "Exists"}],
        "podAnnotations": {"a": "b"},
        "priorityClassName": "high",
        "rack": "topology.kubernetes.io/zone",
    },
    "imagePullSecrets": [{"name": "registry"}],
    "tls": {"secretName": "certificates", "issuerRef": {"name": "ours"}, "extraNames": ["mqtt.example"]},
    "mqtt": {"enabled": True, "tokenSecret": "devices", "service": {"type": "LoadBalancer"}},
    "kafka": {"enabled": True, "tokenSecret": "token"},
    "security": {"required": True, "administrators": ["ann", "bob"], "firstTokenSecret": "first"},
    "definitions": {"file": "topics:\n  orders: {}\n", "prune": True, "envSecret": "webhooks"},
    "monitoring": {"serviceMonitor": True, "rules": True, "dashboard": True, "labels": {"release": "p"}},
}

pytestmark = pytest.mark.skipif(shutil.which("helm") is None, reason="no helm: make deploy-check")


def helm(tmp_path: Path, values: dict[str, Any], release: str = "log") -> subprocess.CompletedProcess[str]:
    file = tmp_path / "values.json"
    file.write_text(json.dumps(values))
    command = ["helm", "template", release, CHART, "--namespace", "shop", "--values", file]
    return subprocess.run([*command, "--kube-version", "1.33.0"], capture_output=True, text=True, check=False)


def rendered(tmp_path: Path, values: dict[str, Any], release: str = "log") -> dict[tuple[str, str], Any]:
    """What the chart makes of these values, by kind and name."""
    done = helm(tmp_path, values, release)
    assert done.returncode == 0, done.stderr
    found = [each for each in yaml.safe_load_all(done.stdout) if each is not None]
    return {(each["kind"], each["metadata"]["name"]): each for each in found}


def environment(broker: dict[str, Any]) -> dict[str, str]:
    (container,) = broker["spec"]["template"]["spec"]["containers"]
    return {each["name"]: each["value"] for each in container["env"] if "value" in each}


@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.parametrize("values", [SECRET, EVERYTHING], ids=["defaults", "everything"])
def test_everything_that_it_makes_is_valid(tmp_path: Path, values: dict[str, Any], version: str) -> None:
    found = rendered(tmp_path, values)
    assert ("StatefulSet", "log-millpond") in found
    for each in found.values():
        if each["apiVersion"] not in OF_OPERATORS:
            kubernetes_validate.validate(each, version, strict=True)


def test_brokers_know_each_other_by_names_that_need_no_readiness(tmp_path: Path) -> None:
    found = rendered(tmp_path, EVERYTHING)
    told = environment(found["StatefulSet", "log-millpond"])
    domain = "log-millpond-brokers.shop.svc.cluster.local"
    voters = ",".join(f"{number}@log-millpond-{number}.{domain}:7071" for number in (1, 2, 3))
    assert told["MILLPOND_CLUSTER__VOTERS"] == voters
    assert found["Service", "log-millpond-brokers"]["spec"]["publishNotReadyAddresses"]
    assert told["MILLPOND_LIMITS__PRODUCE_BYTES_MAX"] == "268435456"
    assert told["MILLPOND_QUEUES__WEBHOOK_NETWORKS"] == "10.0.0.0/8"
    assert told["MILLPOND_SECURITY__ADMINISTRATORS"] == "ann,bob"


@pytest.mark.parametrize("text", ["topics:\n  a: {}\n", "\ufeff# Müller {{ x }}\r\nrules:\r\n  '*': []"])
def test_a_job_applies_the_file_and_a_new_file_restarts_nothing(tmp_path: Path, text: str) -> None:
    before = rendered(tmp_path, EVERYTHING)
    options = {"file": text, "prune": True, "delete": True, "lowerRetention": True}
    found = rendered(tmp_path, EVERYTHING | {"definitions": options})
    assert found["ConfigMap", "log-millpond-definitions"]["data"] == {"cluster.yaml": text}
    assert found["StatefulSet", "log-millpond"] == before["StatefulSet", "log-millpond"]
    pod = found["Job", "log-millpond-definitions"]["spec"]["template"]["spec"]
    name, _, *flags = pod["containers"][0]["args"]
    with apply.command.make_context(name, [__file__, *flags]) as context:
        assert [context.params[key] for key in ("prune", "delete", "lower_retention")] == [True] * 3
    secrets = {each["name"]: each["secret"] for each in pod["volumes"] if "secret" in each}
    assert secrets["token"]["secretName"] == "first"
    assert [each["key"] for each in secrets["tls"]["items"]] == ["ca.crt"]
    assert "MILLPOND_SECURITY__FIRST_TOKEN_FILE" in environment(found["StatefulSet", "log-millpond"])


def test_a_file_for_a_secured_cluster_needs_a_token(tmp_path: Path) -> None:
    values = {**SECRET, "security": {"required": True}, "definitions": {"file": "topics: {}"}}
    assert "needs an administrator's token" in helm(tmp_path, values).stderr
    assert ("Job", "log-millpond-definitions") not in rendered(tmp_path, SECRET)


def test_alerts_are_about_the_brokers_of_this_release(tmp_path: Path) -> None:
    """cloudoperators/greenhouse-extensions#1867: rules looked at every cluster that Prometheus watches."""
    found = rendered(tmp_path, EVERYTHING)
    rules = found["PrometheusRule", "log-millpond"]["spec"]["groups"][0]["rules"]
    ours = '{job="log-millpond",namespace="shop"'
    assert rules[0]["expr"] == f"up{ours}}} == 0"
    for rule in rules:
        assert rule["expr"].count(ours) == len(re.findall(r"\b(?:up|millpond_\w+)\b", rule["expr"]))
        assert rule["labels"]["namespace"] == "shop"
    if shutil.which("promtool") is not None:
        file = tmp_path / "rules.json"
        file.write_text(json.dumps(found["PrometheusRule", "log-millpond"]["spec"]))
        subprocess.run(["promtool", "check", "rules", file], capture_output=True, check=True)
    (endpoint,) = found["ServiceMonitor", "log-millpond"]["spec"]["endpoints"]
    assert endpoint["relabelings"][0]["replacement"] == "log-millpond"
    assert json.loads(found["ConfigMap", "log-millpond-dashboard"]["data"]["millpond.json"])["panels"]


def test_an_upgrade_without_a_change_restarts_nothing(tmp_path: Path) -> None:
    """helm/charts#13940 and bitnami/charts#2612: a secret was drawn anew, and all pods were restarted."""
    first, second = (helm(tmp_path, SECRET).stdout for _ in range(2))
    assert first == second
    for each in rendered(tmp_path, SECRET).values():
        if each["kind"] in ("StatefulSet", "Deployment"):
            assert "version" not in " ".join(each["spec"]["template"]["metadata"]["labels"])


@pytest.mark.parametrize(
    ("values", "why"),
    [
        ({}, "clusterSecret"),
        ({**SECRET, "broker": {"replica": 5}}, "replica"),
        ({**SECRET, "broker": {"replicas": 1}}, "the cluster would never start"),
        ({**SECRET, "tls": {"issuerRef": {"name": "ours"}}}, "needs tls.secretName"),
        ({**SECRET, "kafka": {"enabled": True}, "security": {"required": True}}, "kafka.tokenSecret"),
        ({**SECRET, "broker": {"rack": "zone", "config": {"broker": {"rack": "a"}}}}, "the same rack"),
    ],
)
def test_values_that_cannot_work_are_refused(tmp_path: Path, values: dict[str, Any], why: str) -> None:
    done = helm(tmp_path, values)
    assert done.returncode != 0
    assert why in done.stderr


def test_there_is_no_secret_in_the_defaults(tmp_path: Path) -> None:
    assert yaml.safe_load((CHART / "values.yaml").read_text())["clusterSecret"] == ""
    assert not [kind for kind, _ in rendered(tmp_path, EVERYTHING) if kind == "Secret"]


def test_names_and_tags_of_digits_stay_text(tmp_path: Path) -> None:
    """codecentric/helm-charts#639: the hash of a commit had no letter, and was refused as a tag."""
    values = {
        "clusterSecret": "1",
        "fullnameOverride": "log",
        "image": {"tag": 3108617},
        "tls": {"secretName": "2"},
        "broker": {"priorityClassName": "3", "storage": {"className": "4"}},
    }
    found = rendered(tmp_path, values, release="2026")
    for each in found.values():
        kubernetes_validate.validate(each, VERSIONS[-1], strict=True)
    (container,) = found["StatefulSet", "log"]["spec"]["template"]["spec"]["containers"]
    assert container["image"] == f"{image_of(CHART.parents[2])}:3108617"


def test_with_tls_every_gateway_serves_it_under_a_name_of_the_certificate(tmp_path: Path) -> None:
    found = rendered(tmp_path, EVERYTHING, release="millpond")
    names = found["Certificate", "millpond"]["spec"]["dnsNames"]
    for name in ("tls.crt", "tls.key"):
        (tmp_path / name).touch()
    for kind, name, protocol in (
        ("Deployment", "gateway", "http"),
        ("Deployment", "mqtt", "mqtt"),
        ("StatefulSet", "kafka", "kafka"),
    ):
        pod = found[kind, f"millpond-{name}"]["spec"]["template"]["spec"]
        (container,) = pod["containers"]
        arguments = [each.replace("/run/millpond/tls", str(tmp_path)) for each in container["args"][1:]]
        gateway.command.make_context("gateway", list(arguments))  # raises for what the command does not take
        given = dict(each.split("=") for each in arguments if "=" in each)
        assert given[f"--{protocol}-certificate"] == str(tmp_path / "tls.crt")
        assert given[f"--{protocol}-key"] == str(tmp_path / "tls.key")
        assert pod["volumes"][0]["secret"] == {"secretName": "certificates", "defaultMode": 0o400}
        assert container["readinessProbe"].get("httpGet", {"scheme": "HTTPS"})["scheme"] == "HTTPS"
        assert f"millpond-{name}.shop.svc.cluster.local" in names
    told = environment(found["StatefulSet", "millpond"])
    for address in (
        given["--kafka-advertise"],
        told["MILLPOND_BROKER__ADVERTISE"],
        told["MILLPOND_BOOTSTRAP"],
    ):
        assert address.replace("$(POD_NAME)", "*").partition(":")[0] in names
    manual = (CHART.parents[2] / "docs/operate/kubernetes.md").read_text(encoding="utf-8")
    in_manual = set(re.findall(r"\b(millpond[\w.-]*):\d{4}\b", manual))
    assert {"millpond", "millpond-gateway"} <= in_manual <= set(names)


def test_an_mqtt_gateway_with_a_token_refuses_clients_without_one(tmp_path: Path) -> None:
    for token in ("", "devices"):
        text = helm(tmp_path, {**SECRET, "mqtt": {"enabled": True, "tokenSecret": token}}).stdout
        assert "- --mqtt\n" in text
        assert ("--no-mqtt-anonymous" in text) == ("MILLPOND_TOKEN_FILE" in text) == bool(token)
