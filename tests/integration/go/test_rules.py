"""One table of environment variables and one of behaviours, which both the SDK and the Go client keep."""

from __future__ import annotations

import os
import re
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from pathlib import Path
from typing import NamedTuple

import pytest

from millpond._local.certificates import Authority
from millpond._local.ports import free_ports
from millpond.errors import Unauthenticated
from millpond.tasks import App
from millpond.testing import LocalCluster
from tests.integration.go.probes import BUFFER_BYTES, RECORD_BYTES, Ask, go_probe, sdk_probe
from tests.integration.tasks.conftest import working
from tests.support.provider import Provider
from tests.support.waiting import WAIT_SECONDS, block_until

ROOT = Path(__file__).parents[3]
PASSWORD = "a long pässword"
pytestmark = pytest.mark.timeout(400)  # the first run compiles gRPC

Probe = Callable[[], AbstractContextManager[Ask]]


@pytest.fixture(scope="module", params=["sdk", "go"])
def probe(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Probe:
    """Starts a client with the environment as it is then."""
    if request.param == "sdk":
        return sdk_probe
    program = tmp_path_factory.mktemp("go") / "probe"
    subprocess.run(
        ["go", "build", "-race", "-o", program, "./internal/probe"], cwd=ROOT / "client/go", check=True
    )
    return partial(go_probe, program)


# --- the environment ----------------------------------------------------------------------------------


class SignsIn(NamedTuple):
    """The client connects, and has the rights of this principal."""

    name: str


class Refused(NamedTuple):
    """The client does not connect. Its error has these words, and this code if both clients have the same."""

    words: str
    kind: str | None = "INVALID_CONFIG"


PLAIN = {"BOOTSTRAP": "{plain}", "TOKEN": "{plain_token}"}
TLS = {"BOOTSTRAP": "{tls}", "TOKEN": "{tls_token}"}
MUTUAL = {"BOOTSTRAP": "{mutual}", "CA": "{mutual_ca}"}
AS_USER = {"USER": "person", "PASSWORD": PASSWORD}

ENVIRONMENTS: dict[str, tuple[dict[str, str], SignsIn | Refused]] = {
    "an address": (PLAIN, SignsIn("token")),
    "a list with a scheme and gaps": (PLAIN | {"BOOTSTRAP": " millpond://{plain}/ ,,"}, SignsIn("token")),
    "a scheme that promises TLS": (PLAIN | {"BOOTSTRAP": "https://{plain}"}, Refused("not supported")),
    "a port out of range": (PLAIN | {"BOOTSTRAP": "127.0.0.1:70700"}, Refused("1 to 65535")),
    "no address": (PLAIN | {"BOOTSTRAP": ","}, Refused("no address")),
    # A connection to "localhost" never takes a proxy, but one to this spelling would.
    "a proxy": (PLAIN | {"BOOTSTRAP": "LocalHost:{plain_port}", "https_proxy": "{closed}"}, SignsIn("token")),
    "direct connections off": (PLAIN | {"DIRECT": "off"}, SignsIn("token")),
    "direct connections misspelt": (PLAIN | {"DIRECT": "maybe"}, Refused("MILLPOND_DIRECT")),
    "a rack, which only `read_from` uses": (PLAIN | {"RACK": "a"}, SignsIn("token")),
    "tracing off": (PLAIN | {"TRACING": "0"}, SignsIn("token")),
    # TLS
    "an authority": (TLS | {"CA": "{tls_ca}"}, SignsIn("token")),
    "an authority in UTF-16": (TLS | {"CA": "{tls_ca_utf16}"}, SignsIn("token")),
    "the system's authorities": (TLS | {"TLS": "1", "SSL_CERT_FILE": "{tls_ca}"}, SignsIn("token")),
    "an unknown authority": (TLS | {"TLS": "Yes"}, Refused("does not trust", None)),
    "a missing authority": (TLS | {"CA": "{missing}"}, Refused("cannot be read")),
    "an authority that is no certificate": (TLS | {"CA": "{file}"}, Refused("PEM")),
    "TLS for a port without it": (PLAIN | {"TLS": "1"}, Refused("does not use TLS", None)),
    "an authority for a port without TLS": (PLAIN | {"CA": "{tls_ca}"}, Refused("does not use TLS", None)),
    "a certificate for a port without TLS": (
        PLAIN | {"CERTIFICATE": "{certificate_and_key}"},
        Refused("does not use TLS", None),
    ),
    "no TLS for a port with it": (TLS, Refused("encrypted connections only", None)),
    "TLS off": (PLAIN | {"TLS": "0", "CA": "{tls_ca}"}, SignsIn("token")),
    "TLS misspelt": (PLAIN | {"TLS": "required"}, Refused("MILLPOND_TLS")),
    "a certificate": (MUTUAL | {"CERTIFICATE": "{certificate}", "KEY": "{key}"}, SignsIn("certificate")),
    "a certificate with its key": (MUTUAL | {"CERTIFICATE": "{certificate_and_key}"}, SignsIn("certificate")),
    "a certificate without a key": (MUTUAL | {"CERTIFICATE": "{certificate}"}, Refused("MILLPOND_KEY")),
    "a key without a certificate": (MUTUAL | {"KEY": "{key}"}, Refused("without a certificate")),
    "no certificate where one is required": (MUTUAL, Refused("requires a certificate", None)),
    # credentials
    "no credential": (PLAIN | {"TOKEN": ""}, Refused("", "UNAUTHENTICATED")),
    "a token as `cat` gives it": (PLAIN | {"TOKEN": "\ufeff{plain_token}\r\n"}, SignsIn("token")),
    "a token with more": (PLAIN | {"TOKEN": "Bearer {plain_token}"}, Refused("is not a token")),
    "a token's file": (PLAIN | {"TOKEN": "", "TOKEN_FILE": "{file}"}, SignsIn("file")),
    "a token's file in UTF-16": (PLAIN | {"TOKEN": "", "TOKEN_FILE": "{file_utf16}"}, SignsIn("file")),
    "a missing file": (PLAIN | {"TOKEN": "", "TOKEN_FILE": "{missing}"}, Refused("cannot be read")),
    "a file without a token": (PLAIN | {"TOKEN": "", "TOKEN_FILE": "{tls_ca}"}, Refused("is not a token")),
    "a user": (PLAIN | {"TOKEN": ""} | AS_USER, SignsIn("person")),
    "a user without a password": (PLAIN | {"TOKEN": "", "USER": "person"}, Refused("MILLPOND_PASSWORD")),
    "a user with a colon": (PLAIN | {"TOKEN": ""} | AS_USER | {"USER": "a:b"}, Refused("colon")),
    "a token before a file and a user": (PLAIN | {"TOKEN_FILE": "{file}"} | AS_USER, SignsIn("token")),
    "a file before a user": (PLAIN | {"TOKEN": "", "TOKEN_FILE": "{file}"} | AS_USER, SignsIn("file")),
}
"""Variables without their prefix MILLPOND_, and what comes of them. `facts` fills the braces."""
FOREIGN = ("https_proxy", "SSL_CERT_FILE")
"""The variables of the table that have no prefix."""
SECURED = {"security.required": True}


@pytest.fixture(scope="module")
def plain() -> Iterator[LocalCluster]:
    with LocalCluster(config=SECURED) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def facts(plain: LocalCluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    """Three clusters, on which each principal sees only the topic that has its name."""
    folder = tmp_path_factory.mktemp("files")
    authority = Authority(folder)
    issued = authority.client("certificate")
    found = {
        "certificate": str(issued.certificate),
        "key": str(issued.key),
        "missing": str(folder / "missing"),
    }

    def save(name: str, text: str, encoding: str = "utf-8") -> None:
        (folder / name).write_text(text, encoding=encoding)
        found[name] = str(folder / name)

    def allow(cluster: LocalCluster, name: str, **options: Path) -> str:
        with cluster.sync_client(**options) as client:
            client.admin.create_topic(name, partitions=1)
            client.admin.add_rule(name, "read", f"topic:{name}")
            return str(client.admin.create_token(name))

    with ExitStack() as stack:
        tls = stack.enter_context(LocalCluster(secure=True, config=SECURED))
        asking = SECURED | {"tls.client_ca": str(authority.certificate)}
        mutual = stack.enter_context(LocalCluster(secure=True, config=asking))
        allow(mutual, "certificate", certificate=issued.certificate, key=issued.key)
        allow(plain, "person")
        with plain.sync_client() as client:
            client.admin.create_user("person", PASSWORD)
        token = allow(plain, "file")
        save("file", f"{token}\n")
        save("file_utf16", f"{token}\r\n", "utf-16")
        save("tls_ca_utf16", Path(str(tls.ca)).read_text(encoding="ascii"), "utf-16")
        save("certificate_and_key", issued.certificate.read_text() + issued.key.read_text())
        yield found | {
            "plain": plain.bootstrap,
            "plain_port": plain.bootstrap.rpartition(":")[2],
            "plain_token": allow(plain, "token"),
            "tls": tls.bootstrap,
            "tls_ca": str(tls.ca),
            "tls_token": allow(tls, "token"),
            "mutual": mutual.bootstrap,
            "mutual_ca": str(mutual.ca),
            "closed": f"http://127.0.0.1:{free_ports(1)[0]}",
        }


@pytest.fixture(autouse=True)
def _no_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in list(os.environ):
        if name.startswith("MILLPOND_") or name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)


@pytest.mark.parametrize("row", ENVIRONMENTS)
def test_a_variable_is_followed_or_refused(
    probe: Probe, facts: dict[str, str], monkeypatch: pytest.MonkeyPatch, row: str
) -> None:
    variables, expected = ENVIRONMENTS[row]
    for name, value in variables.items():
        monkeypatch.setenv(name if name in FOREIGN else f"MILLPOND_{name}", value.format(**facts))
    with probe() as ask:
        answer = ask("connect")
    if isinstance(expected, SignsIn):
        assert (answer.text, answer.value) == ("", [expected.name])
    else:
        assert answer.kinds, "it has connected"
        assert expected.words in answer.text
        assert expected.kind in (None, answer.kinds[0])
        assert facts["plain_token"] not in answer.text


def test_the_table_and_the_manual_have_every_variable_of_both_clients() -> None:
    sdk = "".join(path.read_text(encoding="utf-8") for path in (ROOT / "client/src").rglob("*.py"))
    of_sdk = set(re.findall(r'^\w*VARIABLE: Final = "MILLPOND_(\w+)"', sdk, re.MULTILINE))
    sources = [path for path in (ROOT / "client/go").glob("*.go") if not path.name.endswith("_test.go")]
    of_go = set(
        re.findall(r'"MILLPOND_(\w+)"', "".join(path.read_text(encoding="utf-8") for path in sources))
    )
    in_table = {name for variables, _ in ENVIRONMENTS.values() for name in variables} - set(FOREIGN)
    in_manual = set(re.findall(r"MILLPOND_(\w+)", (ROOT / "docs/connect/go.md").read_text(encoding="utf-8")))
    of_commands = {"TRACEBACK"}
    assert of_sdk - of_commands == of_go | {"RACK"} == in_table == in_manual


@pytest.mark.parametrize("probe", ["go"], indirect=True)
def test_go_says_that_it_does_not_trace(
    probe: Probe, plain: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MILLPOND_BOOTSTRAP", plain.bootstrap)
    monkeypatch.setenv("MILLPOND_TOKEN", str(plain.admin_token))
    monkeypatch.setenv("MILLPOND_TRACING", "0.01")
    with probe() as ask:
        assert "MILLPOND_TRACING is set, but the Go client records no traces" in ask("connect").log


# --- behaviours ---------------------------------------------------------------------------------------


class Scene(NamedTuple):
    """What a behaviour has: a secured cluster, a name of its own, and a client that has yet to be started."""

    cluster: LocalCluster
    name: str
    start: Callable[..., Ask]
    """Takes variables in place of the cluster's address and its administrator's token, and connects."""
    folder: Path


def must(ask: Ask, command: str) -> list[str] | None:
    answer = ask(command)
    assert answer.text == ""
    return answer.value


def a_handler_that_hangs_is_reported_and_its_message_is_retried(scene: Scene) -> None:
    with scene.cluster.sync_client() as client:
        client.admin.create_topic(scene.name, partitions=1)
        ask = scene.start()
        must(ask, f"send {scene.name} 0")
        answer = ask(f"work {scene.name}")
        assert (answer.text, answer.value) == ("", ["1", "2"])
        assert "another takes its place" in answer.log
        queue = client.admin.describe_queue(scene.name, scene.name)
        assert (queue.ready, queue.leased, queue.waiting, queue.dead) == (0, 0, 0, 0)


def a_job_that_outlasts_a_wait_gives_a_timeout_that_blames_no_broker(scene: Scene) -> None:
    app = App(scene.name, bootstrap=scene.cluster.bootstrap, token=scene.cluster.admin_token)
    has_begun, may_end = threading.Event(), threading.Event()

    @app.task(name="slow")
    def slow() -> None:
        has_begun.set()
        may_end.wait(WAIT_SECONDS)

    with ExitStack() as stack:
        stack.callback(app.close)
        stack.enter_context(working(app))
        stack.callback(may_end.set)
        job = slow.enqueue()
        assert has_begun.wait(WAIT_SECONDS)
        answer = scene.start()(f"result {scene.name} {job.id}")
    assert answer.kinds == ["OPERATION_TIMEOUT"]
    assert job.id in answer.text


def a_renewed_token_is_used_without_a_restart(scene: Scene) -> None:
    file = scene.folder / "token"
    with scene.cluster.sync_client() as client:
        client.admin.create_topic(scene.name, partitions=1)
        client.admin.add_rule(scene.name, "write", f"topic:{scene.name}")
        old = client.admin.create_token(scene.name)
        file.write_text(old)
        ask = scene.start(MILLPOND_TOKEN="", MILLPOND_TOKEN_FILE=str(file))
        must(ask, f"send {scene.name} 0")
        file.write_text(client.admin.create_token(scene.name))
        client.admin.revoke_token(old)

    def is_refused() -> bool:
        try:
            scene.cluster.sync_client(token=old).close()
        except Unauthenticated:
            return True
        return False

    block_until(is_refused)
    must(ask, f"send {scene.name} 0")


def a_large_jwt_that_is_renewed_late_fails_no_send(scene: Scene) -> None:
    file = scene.folder / "token"
    groups = [f"{number:036}" for number in range(590)]
    with Provider() as provider, scene.cluster.sync_client() as client, ThreadPoolExecutor(1) as threads:
        client.admin.add_issuer(scene.name, provider.url, audience="millpond", groups_claim="groups")
        client.admin.create_topic(scene.name, partitions=1)
        client.admin.add_rule(f"{scene.name}:group:{groups[-1]}", "write", f"topic:{scene.name}")
        renews_at = time.time() + 8
        file.write_text(provider.token(lifetime=6, groups=groups))
        ask = scene.start(MILLPOND_TOKEN="", MILLPOND_TOKEN_FILE=str(file))

        def renew() -> None:
            block_until(lambda: time.time() >= renews_at - 2)
            file.write_text(provider.token(lifetime=-3600))  # as after a long outage of the provider
            block_until(lambda: time.time() >= renews_at)
            file.write_text(provider.token(groups=groups))

        renewing = threads.submit(renew)
        while not renewing.done():
            must(ask, f"send {scene.name} 0")
        must(ask, f"send {scene.name} 0")


def records_without_a_key_pass_a_silent_broker_and_arrive_once(scene: Scene) -> None:
    count = 3 * BUFFER_BYTES // RECORD_BYTES
    with LocalCluster(2, voters=1) as cluster, cluster.sync_client() as client:
        client.admin.create_topic(scene.name, partitions=2, replicas=1)
        assert {each.leader for each in client.admin.describe_topic(scene.name).partitions} == {1, 2}
        ask = scene.start(MILLPOND_BOOTSTRAP=cluster.bootstrap.split(",")[0], MILLPOND_TOKEN="")
        for partition in (0, 1):
            must(ask, f"send {scene.name} {partition}")
        cluster.pause(1)
        try:
            must(ask, f"flood {scene.name} {count}")
        finally:
            cluster.resume(1)
        must(ask, "flush")
        with client.consumer(scene.name, stop="end") as consumer:
            numbers = [int(record.value) for record in consumer if record.value != b"sent"]
    assert sorted(numbers) == list(range(count))


BEHAVIOURS = (
    a_handler_that_hangs_is_reported_and_its_message_is_retried,
    a_job_that_outlasts_a_wait_gives_a_timeout_that_blames_no_broker,
    a_renewed_token_is_used_without_a_restart,
    a_large_jwt_that_is_renewed_late_fails_no_send,
    records_without_a_key_pass_a_silent_broker_and_arrive_once,
)


@pytest.mark.parametrize("behaviour", BEHAVIOURS)
def test_both_clients_behave_alike(
    probe: Probe, plain: LocalCluster, tmp_path: Path, behaviour: Callable[[Scene], None]
) -> None:
    with ExitStack() as stack:
        environment = stack.enter_context(pytest.MonkeyPatch.context())

        def start(**variables: str) -> Ask:
            usual = {"MILLPOND_BOOTSTRAP": plain.bootstrap, "MILLPOND_TOKEN": str(plain.admin_token)}
            for name, value in (usual | variables).items():
                environment.setenv(name, value)
            ask = stack.enter_context(probe())
            must(ask, "connect")
            return ask

        behaviour(Scene(plain, f"t{os.urandom(4).hex()}", start, tmp_path))
