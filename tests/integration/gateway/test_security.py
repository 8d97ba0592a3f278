"""Callers who show a token have its rights, and nobody has those of the gateway."""

from __future__ import annotations

import base64
import http.client
import ssl
import subprocess
import time
import urllib.request
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

import pytest
from confluent_kafka import KafkaException
from confluent_kafka.admin import AdminClient

import millpond.sync
from millpond._local.certificates import Authority
from millpond.errors import InvalidConfig
from millpond.testing import LocalCluster
from millpond_gateway.http.origin_checks import Callers
from millpond_gateway.mqtt.packets import ReasonCode
from tests.support.awake import awake
from tests.support.gateway import Gateway, running
from tests.support.mqtt_client import MqttClient
from tests.support.waiting import block_until


@pytest.fixture(scope="module")
def secured() -> Iterator[LocalCluster]:
    with LocalCluster(config={"security.required": True}) as found:
        yield found


@pytest.fixture(scope="module")
def guarded(secured: LocalCluster) -> Iterator[Gateway]:
    with running(secured.bootstrap, "--mqtt", "127.0.0.1:0") as found:
        yield found


def test_callers_are_who_their_token_says(secured: LocalCluster, guarded: Gateway):
    """Nobody has the rights of somebody else at the same gateway."""
    known = {"Authorization": f"Bearer {secured.admin_token}"}
    assert guarded.ok("GET", "/readyz") == {"ready": True}
    guarded.ok("POST", "/v1/topics", {"name": "t", "partitions": 1}, **known)
    for _ in range(2):
        assert guarded.ok("POST", "/produce", {"topic": "t", "value": "x"}, **known)["partition"] == 0
        for shown in ({}, {"Authorization": "Bearer mpt_x"}, {"Authorization": "Basic YTpi"}):
            answer = guarded.call("GET", "/consume?topic=t&partition=0", **shown)
            assert (answer.status, answer.error["code"]) == (401, "UNAUTHENTICATED"), shown
            assert answer.headers["WWW-Authenticate"] == "Bearer"
        assert guarded.ok("GET", "/readyz") == {"ready": True}, "that is for health checks"


def basic(login: str) -> dict[str, str]:
    return {"Authorization": f"Basic {base64.b64encode(login.encode()).decode()}"}


def test_http_basic_carries_a_password_or_a_token(secured: LocalCluster, guarded: Gateway):
    token = secured.admin_token
    with millpond.sync.connect(secured.bootstrap, token=token) as client:
        client.admin.create_user("berta", "a long: pässword")
    for path in ("/v1/topics", "/schemas/subjects"):
        for login in (f"any:{token}", f"{token}:", "berta:a long: pässword"):
            assert guarded.call("GET", path, **basic(login)).status == 200, (path, login)
        for shown in (basic("berta:another"), basic(":"), basic("any:mpt_x"), {"Authorization": "Basic ?"}):
            assert guarded.call("GET", path, **shown).status == 401, (path, shown)
    refused = guarded.call("POST", "/v1/topics", {"name": "hers"}, **basic("berta:a long: pässword"))
    assert refused.status == 403, "she has her own rights"


def test_a_client_that_waits_for_a_challenge_gets_one_but_a_browser_does_not(
    secured: LocalCluster, guarded: Gateway
):
    url = f"http://{guarded.address}/v1/topics"
    passwords = urllib.request.HTTPPasswordMgrWithDefaultRealm()
    passwords.add_password(None, url, "any", secured.admin_token)
    with urllib.request.build_opener(urllib.request.HTTPBasicAuthHandler(passwords)).open(url) as answer:
        assert answer.status == 200
    from_page = guarded.call("GET", "/v1/topics", Sec_Fetch_Mode="cors")
    assert from_page.headers.get_all("WWW-Authenticate") == ["Bearer"]


def test_the_password_of_a_proxy_keeps_nobody_out_of_an_open_cluster(gateway: Gateway):
    gateway.ok("GET", "/v1/topics", **basic("proxy-user:its password"))


def test_clients_of_mqtt_are_who_their_password_says(secured: LocalCluster, guarded: Gateway):
    address = guarded.ready["mqtt"]
    assert secured.admin_token is not None
    with millpond.sync.connect(secured.bootstrap, token=secured.admin_token) as client:
        client.admin.create_user("anna", "a long password")
        client.admin.add_rule("anna", "administer", "topic:*")
    shown = ("anna", b"a long password"), ("any", secured.admin_token.encode())
    with MqttClient(address, user=shown[0]) as anna, MqttClient(address, user=shown[1]) as admin:
        assert anna.subscribe("t") == (2,)
        admin.publish("t", b"x")
        assert anna.payloads(1) == [b"x"]
    for wrong in (None, ("anna", b"another"), ("nobody", b"x"), ("any", b"mpt_x")):
        refused = MqttClient(address, user=wrong)
        assert refused.connack.reason is ReasonCode.BAD_USER_NAME_OR_PASSWORD, wrong
        refused.cut()


def test_made_up_tokens_keep_nobody_out(secured: LocalCluster, guarded: Gateway):
    """Not even if the requests are refused for another reason, before the cluster was asked."""
    assert secured.admin_token is not None
    _, _, secret = secured.admin_token.split("_", 2)
    shown = [{"Authorization": f"Bearer mpt_{number:012x}_{secret}"} for number in range(40)]
    assert {guarded.call("GET", "/v1/topics?x=1", **each).status for each in shown} <= {400, 503}
    known = {"Authorization": f"Bearer {secured.admin_token}"}
    block_until(
        lambda: guarded.call("GET", "/v1/topics", **known).status != 503,
        "the others are known to be wrong",
        seconds=30,
    )
    assert guarded.call("GET", "/v1/topics", **shown[0]).status == 401


PORTS = ("--schemas", "127.0.0.1:0", "--mqtt", "127.0.0.1:0", "--kafka", "127.0.0.1:0")


def ports_serving(gateway: Gateway, user: tuple[str, str] | None = None) -> set[str]:
    """Return the ports that serve this user, or a caller without a credential."""
    shown = {} if user is None else basic(":".join(user))
    served = set()
    for port, path in (("http", "/v1/topics"), ("schemas", "/subjects")):
        with closing(http.client.HTTPConnection(gateway.ready[port], timeout=30)) as connection:
            connection.request("GET", path, headers=shown)
            status = connection.getresponse().status
        assert status in (200, 401)
        served |= {port} if status == 200 else set()
    with MqttClient(gateway.ready["mqtt"], user=user and (user[0], user[1].encode())) as device:
        assert device.connack.reason in (ReasonCode.SUCCESS, ReasonCode.BAD_USER_NAME_OR_PASSWORD)
        served |= set() if device.connack.reason.is_failure else {"mqtt"}
    settings = {"bootstrap.servers": gateway.ready["kafka"]}
    if user is not None:
        settings |= {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanisms": "PLAIN"}
        settings |= {"sasl.username": user[0], "sasl.password": user[1]}
    seconds = 30 if "http" in served else 3  # a rejected Kafka client waits for its whole timeout
    with suppress(KafkaException):
        served |= {"kafka"} if AdminClient(settings).list_topics(timeout=seconds).topics else set()
    return served


@pytest.mark.parametrize("kind", ["token", "password"])
def test_a_gateway_does_not_lend_its_credential(secured: LocalCluster, monkeypatch: pytest.MonkeyPatch, kind):
    if kind == "token":
        monkeypatch.setenv("MILLPOND_TOKEN", secured.admin_token)
    else:
        with secured.sync_client() as client:
            client.admin.create_user("gateway", "a long password")
            client.admin.add_rule("gateway", "administer", "topic:*")
        monkeypatch.setenv("MILLPOND_USER", "gateway")
        monkeypatch.setenv("MILLPOND_PASSWORD", "a long password")
    with running(secured.bootstrap, *PORTS) as gateway:
        assert ports_serving(gateway, ("any", secured.admin_token)) == {"http", "schemas", "mqtt", "kafka"}
        assert ports_serving(gateway) == set()
        assert gateway.call("GET", "/v1/cluster", Authorization="Bearer mtp_x").status == 401
        assert gateway.call("GET", "/v1/cluster", **basic("nobody:wrong")).status == 401
        assert gateway.ok("GET", "/readyz") == {"ready": True}


@pytest.mark.parametrize("is_required", [True, False])
def test_a_gateway_does_not_lend_its_certificate(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_required
):
    authority = Authority(tmp_path)
    own = authority.client("admin")
    config = {"security.required": is_required, "tls.client_ca": str(authority.certificate)}
    anna = "anna", "a long password"
    with LocalCluster(secure=True, config=config) as cluster:
        monkeypatch.setenv("MILLPOND_CA", str(cluster.ca))
        monkeypatch.setenv("MILLPOND_CERTIFICATE", str(own.certificate))
        monkeypatch.setenv("MILLPOND_KEY", str(own.key))
        with cluster.sync_client() as client, running(cluster.bootstrap, *PORTS) as gateway:
            client.admin.create_user(*anna)
            client.admin.add_rule("anna", "administer", "topic:*")
            assert ports_serving(gateway, anna) == {"http", "schemas", "mqtt", "kafka"}
            assert ports_serving(gateway) == set()
            assert ports_serving(gateway, ("nobody", "made up")) == set()
            client.admin.delete_user("anna")
            block_until(lambda: gateway.call("GET", "/v1/me", **basic(":".join(anna))).status == 401)


def test_only_mqtt_lends_the_credential_if_asked(secured: LocalCluster, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("MILLPOND_TOKEN", secured.admin_token)
    with running(secured.bootstrap, *PORTS, "--mqtt-anonymous") as gateway:
        assert ports_serving(gateway) == {"mqtt"}


@pytest.mark.parametrize(("options", "more"), [((), {"mqtt"}), (("--no-mqtt-anonymous",), set())])
def test_an_unsecured_cluster_serves_anonymous_callers(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch, options, more
):
    with cluster.sync_client() as client:
        monkeypatch.setenv("MILLPOND_TOKEN", client.admin.create_token("gateway"))
    with running(cluster.bootstrap, *PORTS, *options) as gateway:
        assert ports_serving(gateway) == {"http", "schemas", "kafka"} | more
        assert gateway.ok("GET", "/v1/me")["kind"] == "anonymous"


def test_a_token_that_was_revoked_opens_nothing(secured: LocalCluster, guarded: Gateway):
    with millpond.sync.connect(secured.bootstrap, token=secured.admin_token) as client:
        token = client.admin.create_token("billing")
        shown = {"Authorization": f"Bearer {token}"}
        guarded.ok("GET", "/v1/topics", **shown)
        client.admin.revoke_token(token)
    until = awake() + 30
    while (answer := guarded.call("GET", "/v1/cluster", **shown)).status == 200:
        assert awake() < until
        time.sleep(0.1)
    assert answer.status == 401


def test_https_is_served_with_the_certificate_of_today(cluster: LocalCluster, tmp_path: Path):
    certificate, key = tmp_path / "gateway.crt", tmp_path / "gateway.key"

    def make() -> None:
        words = "openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:prime256v1"
        subject = ("-subj", "/CN=localhost", "-addext", "subjectAltName=IP:127.0.0.1")
        files = ("-out", str(certificate), "-keyout", str(key))
        subprocess.run([*words.split(), *subject, *files], check=True, capture_output=True)

    def status() -> int:
        trusted = ssl.create_default_context(cafile=certificate)
        connection = http.client.HTTPSConnection(gateway.address, context=trusted, timeout=30)
        try:
            connection.request("GET", "/readyz")
            return connection.getresponse().status
        finally:
            connection.close()

    make()
    files = ("--http-certificate", str(certificate), "--http-key", str(key))
    more = ("--mqtt", "127.0.0.1:0", "--mqtt-certificate", str(certificate), "--mqtt-key", str(key))
    with running(cluster.bootstrap, *files, *more) as gateway:
        assert status() == 200
        trusted = ssl.create_default_context(cafile=certificate)
        with MqttClient(gateway.ready["mqtt"], tls=trusted) as client:
            assert client.publish("t", b"x") == 0
        make()
        until = awake() + 30
        while True:
            try:
                assert status() == 200
                break
            except ssl.SSLCertVerificationError:
                assert awake() < until
                time.sleep(0.1)


def test_what_is_not_allowed_is_403_and_what_a_quota_forbids_429(secured: LocalCluster, guarded: Gateway):
    """A tenant sees its own topics only, by the names that it gave them."""
    with millpond.sync.connect(secured.bootstrap, token=secured.admin_token) as client:
        shown = {"Authorization": f"Bearer {client.admin.create_token('shop')}"}
        client.admin.add_members("tenant:acme", "shop")
        client.admin.add_rule("tenant:acme", "administer", "topic:*")
        client.admin.set_quota("tenant:acme", topics=1)
        client.admin.create_topic("others")
    until = awake() + 30
    while (made := guarded.call("POST", "/v1/topics", {"name": "orders"}, **shown)).status == 403:
        assert awake() < until, "rules take effect within a second"
        time.sleep(0.1)
    assert made.status == 201
    assert [each["name"] for each in guarded.ok("GET", "/v1/topics", **shown)["topics"]] == ["orders"]
    second = guarded.call("POST", "/v1/topics", {"name": "more"}, **shown)
    assert (second.status, second.error["code"]) == (429, "QUOTA_EXCEEDED")
    assert int(second.headers["Retry-After"]) > 0
    group = guarded.call("POST", "/subscribe", {"group": "g", "topics": ["orders"]}, **shown)
    assert (group.status, group.error["code"]) == (403, "FORBIDDEN")


@pytest.mark.parametrize(("options", "status"), [((), 200), (("--check-host",), 403)])
def test_a_gateway_on_all_interfaces_rejects_unknown_hosts_if_asked(cluster: LocalCluster, options, status):
    with running(cluster.bootstrap, "--http=0.0.0.0:0", "--allow-host=gateway", *options) as opened:
        opened.address = opened.address.replace("0.0.0.0", "127.0.0.1")
        assert opened.call("GET", "/v1/topics", Host="other.example:7075").status == status
        for host in "localhost:7075", "127.0.0.1:7075", "gateway:7075":
            assert opened.call("GET", "/v1/topics", Host=host).status == 200


def test_pages_of_the_allowed_origins_may_call(cluster: LocalCluster, gateway: Gateway):
    message = {"topic": gateway.topic(), "value": "x"}
    shop = {"Origin": "https://shop.example", "Sec-Fetch-Site": "cross-site"}
    other = shop | {"Origin": "https://other.example"}
    asking = {"Access-Control-Request-Method": "POST", "Access-Control-Request-Headers": "authorization"}
    allowed = "Access-Control-Allow-Origin"
    with running(cluster.bootstrap, "--allow-origin", "https://Shop.example:443/") as opened:
        preflight = opened.call("OPTIONS", "/produce", **shop, **asking)
        assert (preflight.status, preflight.headers[allowed]) == (200, shop["Origin"])
        assert preflight.headers["Access-Control-Allow-Headers"] == "authorization"
        for body, status in ((message, 200), ({}, 400)):
            answer = opened.call("POST", "/produce", body, **shop)
            assert (answer.status, answer.headers[allowed]) == (status, shop["Origin"])
        for at, page in ((opened, other), (gateway, shop)):
            assert allowed not in at.call("OPTIONS", "/produce", **page, **asking).headers
            assert allowed not in at.call("GET", "/v1/topics", **page).headers
            assert at.call("POST", "/produce", message, **page).status == 403


@pytest.mark.parametrize("origin", ["shop.example", "https://shop.example/cart", "https://*.example"])
def test_an_origin_that_no_browser_sends_is_refused(origin: str):
    with pytest.raises(InvalidConfig, match="a scheme and a host"):
        Callers(checks_host=True, origins=[origin])
