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
from millpond.cli.commands import apply, backup, gateway, mirror
from millpond.cli.definitions.reading import read
from millpond_broker.config import load
from tests.support.recipes import recipe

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
COMPONENTS = ("broker", "gateway", "mqtt", "kafka", "definitions", "backup", "mirror")
DIGEST = f"sha256:{'0' * 64}"
POLICY = {"enabled": True, "clients": [{"podSelector": {"matchLabels": {"app": "shop"}}}]}
PROMETHEUS = {"namespaceSelector": {"matchLabels": {"name": "monitoring"}}}
CONTROLLER = {"namespaceSelector": {"matchLabels": {"name": "ingress"}}}
STORE = {"to": [{"ipBlock": {"cidr": "192.0.2.0/24"}}]}
ISSUERS = {"issuers": {"k8s": {"kubernetes": True, "audience": "millpond"}}}
ISSUER_IN_VALUES = {"security": ISSUERS}
ISSUER_IN_FILE = {"definitions": {"file": yaml.safe_dump(ISSUERS)}}


def for_pods_of(component: str) -> dict[str, Any]:
    """The values that every component takes, each marked with its name."""
    on_nodes = {"nodeSelectorTerms": [{"matchExpressions": [{"key": component, "operator": "Exists"}]}]}
    return {
        "podLabels": {"of": component, "team": "own"},
        "podAnnotations": {"of": component},
        "nodeSelector": {"of": component},
        "tolerations": [{"key": component, "operator": "Exists"}],
        "affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": on_nodes}},
        "priorityClassName": component,
        "extraEnv": [{"name": "OF", "value": component}],
        "extraEnvFrom": [{"configMapRef": {"name": component}}],
        "extraVolumes": [{"name": "more", "configMap": {"name": component}}],
        "extraVolumeMounts": [{"name": "more", "mountPath": f"/{component}"}],
    }


PLATFORM: dict[str, Any] = {
    **EVERYTHING,
    **{component: EVERYTHING.get(component, {}) | for_pods_of(component) for component in COMPONENTS},
    "image": {"repository": "ours", "digest": DIGEST},
    "commonLabels": {"team": "common", "cost": "17", "release": "common"},
    "serviceAccount": {"create": True, "name": "log", "annotations": {"role": "r"}},
    "podSecurityContext": {"runAsUser": 1000680000, "supplementalGroups": [7]},
    "containerSecurityContext": {"readOnlyRootFilesystem": False},
    "networkPolicy": POLICY
    | {
        "monitoring": [PROMETHEUS],
        "ingressController": [CONTROLLER],
        "restrictEgress": True,
        "extraEgress": [STORE],
    },
}
PLATFORM["backup"] |= {
    "enabled": True,
    "url": "s3://b/p",
    "timeZone": "Etc/UTC",
    "serviceAccountName": "saver",
}
MIRROR = {"enabled": True, "standby": {"bootstrap": "west:7070"}}
PLATFORM["mirror"] |= MIRROR | {"tokenSecret": "of-mirror"}
PLATFORM["gateway"] |= {
    "extraArgs": ["--allow-origin=https://shop.example"],
    "ingress": {"enabled": True, "host": "log.example", "className": "c", "tlsSecretName": "public"},
}

pytestmark = pytest.mark.skipif(shutil.which("helm") is None, reason="no helm: make deploy-files")


def helm(tmp_path: Path, values: dict[str, Any], release: str = "log") -> subprocess.CompletedProcess[str]:
    file = tmp_path / "values.json"
    file.write_text(json.dumps(values | {"security": {"required": False} | values.get("security", {})}))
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
@pytest.mark.parametrize("values", [SECRET, EVERYTHING, PLATFORM], ids=["defaults", "everything", "platform"])
@pytest.mark.gate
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


def test_a_job_applies_the_issuers_and_only_the_http_gateway_gets_a_client_secret(tmp_path: Path) -> None:
    corp = {"url": "https://login.invalid", "audience": "007", "nameClaim": "email", "groupsClaim": "groups"}
    issuers = {"my-corp": corp | {"clientSecretName": "console", "ca": ""}, "removed": None}
    before = rendered(tmp_path, EVERYTHING)
    found = rendered(tmp_path, EVERYTHING | {"security": EVERYTHING["security"] | {"issuers": issuers}})
    file, mistakes = read(found["ConfigMap", "log-millpond-issuers"]["data"]["cluster.yaml"], {})
    assert (list(file.sections), list(file.issuers), mistakes) == (["issuers"], ["my-corp"], [])
    settings = file.issuers["my-corp"].settings
    assert [settings.url, settings.audience, settings.name_claim, settings.groups_claim] == [*corp.values()]
    job = found["Job", "log-millpond-issuers"]["spec"]["template"]["spec"]
    assert job["volumes"][0]["configMap"] == {"name": "log-millpond-issuers"}
    assert [key for key in before if found[key] != before[key]] == [("Deployment", "log-millpond-gateway")]
    (container,) = found["Deployment", "log-millpond-gateway"]["spec"]["template"]["spec"]["containers"]
    secret = {"secretKeyRef": {"name": "console", "key": "secret"}}
    assert {"name": "MILLPOND_CLIENT_SECRET_MY_CORP", "valueFrom": secret} in container["env"]


@pytest.mark.parametrize("values", [ISSUER_IN_VALUES, ISSUER_IN_FILE], ids=["values", "file"])
def test_brokers_get_their_accounts_token_for_a_kubernetes_issuer(
    tmp_path: Path, values: dict[str, Any]
) -> None:
    found = rendered(tmp_path, SECRET | values)
    brokers = "StatefulSet", "log-millpond"
    assert [key for key, each in found.items() if "serviceAccountToken" in json.dumps(each)] == [brokers]
    mount = {"name": "api", "mountPath": "/var/run/secrets/kubernetes.io/serviceaccount", "readOnly": True}
    assert mount in found[brokers]["spec"]["template"]["spec"]["containers"][0]["volumeMounts"]


def test_the_last_issuer_can_be_pruned(tmp_path: Path) -> None:
    found = rendered(tmp_path, SECRET | {"security": {"issuers": {}}, "definitions": {"prune": True}})
    assert found["ConfigMap", "log-millpond-issuers"]["data"] == {"cluster.yaml": "issuers: {}\n"}
    job = found["Job", "log-millpond-issuers"]["spec"]["template"]["spec"]
    assert "--prune" in job["containers"][0]["args"]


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
        ({**SECRET, "security": {"required": None}}, "security.required is not set"),
        ({**SECRET, "broker": {"replica": 5}}, "replica"),
        ({**SECRET, "broker": {"replicas": 1}}, "the cluster would never start"),
        ({**SECRET, "tls": {"issuerRef": {"name": "ours"}}}, "needs tls.secretName"),
        ({**SECRET, "kafka": {"enabled": True}, "security": {"required": True}}, "kafka.tokenSecret"),
        ({**SECRET, "broker": {"rack": "zone", "config": {"broker": {"rack": "a"}}}}, "the same rack"),
        ({**SECRET, "image": {"tag": "1", "digest": DIGEST}}, "no effect beside image.digest"),
        ({**SECRET, "commonLabels": {"app.kubernetes.io/name": "a"}}, "the chart's own"),
        ({**SECRET, "gateway": {"podLabels": {"app.kubernetes.io/component": "broker"}}}, "the chart's own"),
        ({**SECRET, "broker": {"extraEnv": [{"name": "MILLPOND_BROKER__ID"}]}}, "the chart's own"),
        ({**SECRET, "broker": {"extraEnv": [{"name": "MILLPOND_LIMITS__STOP_TIMEOUT_MS"}]}}, "grace follows"),
        ({**SECRET, "broker": {"affinity": {"podAntiAffinity": {"a": 1}}}}, "antiAffinity=none"),
        ({**SECRET, "broker": {"directPorts": {"peers": 7073}}}, "uses the port 7073 already"),
        ({**SECRET, "serviceAccount": {"annotations": {"a": "b"}}}, "needs serviceAccount.create"),
        ({**SECRET, "gateway": {"ingress": {"enabled": True, "host": "h"}}}, "set security.required"),
        ({**SECRET, "backup": {"enabled": True}}, "one place"),
        ({**SECRET, "mirror": {"enabled": True}}, "mirror.standby.bootstrap"),
        ({**SECRET, "mirror": MIRROR, "security": {"required": True}}, "mirror.tokenSecret"),
        ({**SECRET, "mirror": MIRROR, "networkPolicy": POLICY | {"restrictEgress": True}}, "its standby"),
        (PLATFORM | {"security": {"required": True}, "definitions": {}}, "backup.tokenSecret"),
        ({**SECRET, "networkPolicy": POLICY, "broker": {"directPorts": {"peers": 0}}}, "a random port"),
        (
            {**SECRET, "networkPolicy": POLICY | {"extraEgress": [STORE]}},
            "needs networkPolicy.restrictEgress",
        ),
        (EVERYTHING | {"networkPolicy": POLICY}, "shut out Prometheus"),
        (PLATFORM | {"networkPolicy": POLICY}, "shut out gateway.ingress"),
        (PLATFORM | {"networkPolicy": PLATFORM["networkPolicy"] | {"extraEgress": []}}, "must reach"),
        (SECRET | ISSUER_IN_VALUES | ISSUER_IN_FILE, "keep them in one place"),
        (SECRET | ISSUER_IN_FILE | {"networkPolicy": POLICY | {"restrictEgress": True}}, "reach each issuer"),
        (SECRET | {"security": ISSUERS | {"required": True}}, "security.issuers needs an administrator's"),
    ],
)
def test_values_that_cannot_work_are_refused(tmp_path: Path, values: dict[str, Any], why: str) -> None:
    done = helm(tmp_path, values)
    assert done.returncode != 0
    assert why in done.stderr


def test_there_is_no_secret_in_the_defaults(tmp_path: Path) -> None:
    assert yaml.safe_load((CHART / "values.yaml").read_text())["clusterSecret"] == ""
    assert yaml.safe_load((CHART / "values.yaml").read_text())["security"]["required"] is None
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


def pods_of(found: dict[tuple[str, str], Any]) -> dict[str, Any]:
    """The templates of pods, by component."""
    pods = {}
    for (kind, _), each in found.items():
        if kind in ("StatefulSet", "Deployment", "Job", "CronJob"):
            pod = each["spec"].get("jobTemplate", each)["spec"]["template"]
            pods[pod["metadata"]["labels"]["app.kubernetes.io/component"]] = pod
    return pods


def test_the_log_level_reaches_brokers_and_gateways(tmp_path: Path) -> None:
    pods = pods_of(rendered(tmp_path, {**EVERYTHING, "logLevel": "debug"}))
    commands = [pod["spec"]["containers"][0].get("args", [""]) for pod in pods.values()]
    assert sorted(args[0] for args in commands if "--log-level=debug" in args) == ["broker", *["gateway"] * 3]
    assert helm(tmp_path, {**SECRET, "logLevel": "loud"}, "log").returncode != 0


def test_every_pod_follows_the_values_for_a_platform(tmp_path: Path) -> None:
    found = rendered(tmp_path, PLATFORM)
    assert {each["metadata"]["labels"]["cost"] for each in found.values()} == {"17"}
    assert found["ServiceMonitor", "log-millpond"]["metadata"]["labels"]["release"] == "p"
    assert found["ServiceAccount", "log"]["metadata"]["annotations"] == {"role": "r"}
    assert found["ClusterRoleBinding", "shop:log-millpond"]["subjects"][0]["name"] == "log"
    pods = pods_of(found)
    assert pods.keys() == set(COMPONENTS)
    for component, pod in pods.items():
        given, spec = for_pods_of(component), pod["spec"]
        assert pod["metadata"]["labels"].items() >= {"cost": "17", **given["podLabels"]}.items()
        assert pod["metadata"]["annotations"] == given["podAnnotations"]
        for key in ("nodeSelector", "tolerations", "priorityClassName"):
            assert spec[key] == given[key]
        assert spec["affinity"]["nodeAffinity"] == given["affinity"]["nodeAffinity"]
        assert ("podAntiAffinity" in spec["affinity"]) == (component == "broker")
        assert spec["serviceAccountName"] == ("saver" if component == "backup" else "log")
        assert (
            spec["securityContext"].items()
            >= {"runAsNonRoot": True, **PLATFORM["podSecurityContext"]}.items()
        )
        (container,) = spec["containers"]
        assert container["env"][-1:] == given["extraEnv"]
        assert container["envFrom"][-1:] == given["extraEnvFrom"]
        assert container["volumeMounts"][-1:] == given["extraVolumeMounts"]
        assert spec["volumes"][-1:] == given["extraVolumes"]
        for each in (container, *spec.get("initContainers", ())):
            assert each["image"] == f"ours@{DIGEST}"
            assert each["securityContext"]["readOnlyRootFilesystem"] is False
            assert each["securityContext"]["capabilities"] == {"drop": ["ALL"]}
            has_data_volume = {"name": "data", "mountPath": "/var/lib/millpond"} in each.get(
                "volumeMounts", ()
            )
            assert has_data_volume or each["workingDir"] == "/", (
                "another user cannot enter the image's directory"
            )
    assert pods["gateway"]["spec"]["containers"][0]["args"][-1] == "--allow-origin=https://shop.example"
    assert pods["definitions"]["spec"]["containers"][0]["envFrom"][0] == {"secretRef": {"name": "webhooks"}}


def test_a_platform_can_assign_the_ids_and_bring_the_account(tmp_path: Path) -> None:
    values = EVERYTHING | {"platformAssignsIds": True, "serviceAccount": {"name": "theirs"}}
    found = rendered(tmp_path, values)
    assert not [kind for kind, _ in found if kind == "ServiceAccount"]
    for pod in pods_of(found).values():
        assert pod["spec"]["securityContext"].keys() == {
            "runAsNonRoot",
            "fsGroupChangePolicy",
            "seccompProfile",
        }
        assert pod["spec"]["serviceAccountName"] == "theirs"


@pytest.mark.parametrize("limits", [{}, {"stop_timeout_ms": 120_000}, {"stop_timeout_ms": 0}])
def test_a_broker_has_the_ports_of_its_pod_and_stops_within_its_grace(tmp_path: Path, limits: Any) -> None:
    brokers = rendered(tmp_path, {**SECRET, "broker": {"config": {"limits": limits}}})[
        "StatefulSet", "log-millpond"
    ]
    variables = {
        name: value.replace("$(POD_NAME)", "log-millpond-1") for name, value in environment(brokers).items()
    }
    config = load(
        None,
        variables
        | {
            "MILLPOND_BROKER__ID": "1",
            "MILLPOND_BROKER__DATA_DIR": "data",
            "MILLPOND_DEFAULT_BROKER__LISTEN": "0.0.0.0:7070",
        },
        {},
    )
    pod = brokers["spec"]["template"]["spec"]
    assert pod["terminationGracePeriodSeconds"] == 2 * config.limits.stop_timeout_ms / 1000 + 30
    ports = {each["name"]: each["containerPort"] for each in pod["containers"][0]["ports"]}
    assert (ports["clients-direct"], ports["peers-direct"]) == (
        config.broker.direct_port,
        config.cluster.direct_port,
    )


def test_a_pod_behind_a_services_address_serves_a_while_before_it_stops(tmp_path: Path) -> None:
    made = rendered(tmp_path, EVERYTHING)
    for kind, suffix in ("StatefulSet", ""), ("Deployment", "-gateway"), ("Deployment", "-mqtt"):
        (container,) = made[kind, f"log-millpond{suffix}"]["spec"]["template"]["spec"]["containers"]
        assert container["lifecycle"] == {"preStop": {"exec": {"command": ["sleep", "5"]}}}


def test_the_network_policies_open_each_port_only_to_those_who_need_it(tmp_path: Path) -> None:
    found = rendered(tmp_path, PLATFORM)
    pods = pods_of(found)
    policies = [each["spec"] for (kind, _), each in found.items() if kind == "NetworkPolicy"]
    outsiders = {"shop": POLICY["clients"][0], "prometheus": PROMETHEUS, "controller": CONTROLLER}

    def selected(selector: Any) -> set[str]:
        wanted = selector["matchLabels"].items()
        return {name for name, pod in pods.items() if pod["metadata"]["labels"].items() >= wanted}

    def named_by(peer: Any) -> set[str]:
        return {name for name, its in outsiders.items() if its == peer} or selected(peer["podSelector"])

    def callers(component: str, port: Any) -> set[str]:
        rules = [
            rule
            for each in policies
            if component in selected(each["podSelector"])
            for rule in each.get("ingress", ())
        ]
        opening = [
            rule
            for rule in rules
            if {each["port"] for each in rule["ports"]} & {port["name"], port["containerPort"]}
        ]
        return {name for rule in opening for peer in rule["from"] for name in named_by(peer)}

    assert {
        (component, port["containerPort"]): callers(component, port)
        for component, pod in pods.items()
        for port in pod["spec"]["containers"][0].get("ports", ())
    } == {
        ("broker", 7070): {"shop", *COMPONENTS},
        ("broker", 7073): {"shop", *COMPONENTS},
        ("broker", 7071): {"broker"},
        ("broker", 7074): {"broker"},
        ("broker", 7072): {"prometheus"},
        ("gateway", 7075): {"shop", "prometheus", "controller"},
        ("mqtt", 8883): {"shop"},
        ("kafka", 9092): {"shop"},
    }
    for_all = found["NetworkPolicy", "log-millpond"]["spec"]
    assert (selected(for_all["podSelector"]), for_all["policyTypes"]) == (
        set(COMPONENTS),
        ["Ingress", "Egress"],
    )
    to_brokers, to_dns, extra = for_all["egress"]
    assert (named_by(to_brokers["to"][0]), to_dns["ports"][0]["port"], extra) == ({"broker"}, 53, STORE)


def test_a_policy_without_peers_admits_nobody(tmp_path: Path) -> None:
    """To Kubernetes, a rule with an empty `from` admits everyone."""
    found = rendered(tmp_path, {**SECRET, "networkPolicy": {"enabled": True, "clients": []}})
    assert "ingress" not in found["NetworkPolicy", "log-millpond-gateway"]["spec"]
    assert all(rule["from"] for rule in found["NetworkPolicy", "log-millpond-broker"]["spec"]["ingress"])


def test_the_ingress_leads_to_the_gateway_and_backups_go_to_their_store(tmp_path: Path) -> None:
    found = rendered(tmp_path, PLATFORM)
    ingress = found["Ingress", "log-millpond-gateway"]["spec"]
    assert ingress["tls"] == [{"hosts": ["log.example"], "secretName": "public"}]
    service = ingress["rules"][0]["http"]["paths"][0]["backend"]["service"]
    assert found["Service", service["name"]]["spec"]["ports"][0]["name"] == service["port"]["name"]
    name, *arguments = pods_of(found)["backup"]["spec"]["containers"][0]["args"]
    with backup.command.make_context(name, arguments) as context:
        assert context.params["keep"] == 14
        assert "s3://b/p" in context.params.values()


def test_one_mirror_runs_and_gives_each_cluster_only_its_own_secrets(tmp_path: Path) -> None:
    values = EVERYTHING | yaml.safe_load(recipe("standby.md", "caSecret"))
    deployment = rendered(tmp_path, values)["Deployment", "log-millpond-mirror"]["spec"]
    assert (deployment["replicas"], deployment["strategy"]) == (1, {"type": "Recreate"})
    pod = deployment["template"]["spec"]
    (container,) = pod["containers"]
    assert (pod["restartPolicy"], container["env"]) == ("Always", [])
    secrets = {volume["name"]: volume["secret"] for volume in pod["volumes"]}
    secret_of = {
        f"{mount['mountPath']}/{item['path']}": secrets[mount["name"]]["secretName"]
        for mount in container["volumeMounts"]
        for item in secrets[mount["name"]]["items"]
    }
    assert container["args"][:2] == ["mirror", "run"]
    with mirror.run.make_context("run", container["args"][2:]) as context:
        given = context.params
    assert (given["bootstrap"], given["rate"]) == ("west.example:7070", 50)
    assert "log-millpond" in given["from_address"]
    files = ("from_ca", "from_token_file", "ca", "token_file")
    assert [secret_of[given[name]] for name in files] == ["certificates", "first", "west-ca", "west-token"]
