"""A broker that asks everybody who they are: the whole SDK works with a token, and nothing does without."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

import grpc
import grpc.aio
import pytest
from grpc_health.v1 import health_pb2

import millpond
from millpond._local.certificates import Authority
from millpond.errors import InvalidConfig, InvalidRequest, Unauthenticated
from millpond.receipts import Outcome
from millpond.testing import LocalCluster
from tests.support.awake import awake

REVOKED_SECONDS_MAX = 3.0


async def repeated(call: Callable[[], Awaitable[object]]) -> None:
    """Until it fails."""
    async with asyncio.timeout(30):
        while True:
            await call()


async def twice(message: millpond.Message[bytes, bytes]) -> bytes:
    """Answers a request."""
    assert message.value is not None
    return message.value * 2


async def test_nobody_comes_in_without_a_credential_and_learns_it_at_once(guarded: LocalCluster) -> None:
    begun = awake()
    with pytest.raises(Unauthenticated, match="requires a token"):
        async with millpond.connect(guarded.bootstrap):
            pass
    assert awake() - begun < 10, "it does not wait for the end of its time"
    with pytest.raises(Unauthenticated, match="unknown or was revoked"):
        async with millpond.connect(guarded.bootstrap, token=f"mpt_0_{'0' * 48}"):
            pass
    with pytest.raises(InvalidConfig, match="give all of it") as caught:
        millpond.connect(guarded.bootstrap, token="mpt_secret")
    assert "mpt_secret" not in str(caught.value)


async def test_health_is_told_to_everybody(guarded: LocalCluster) -> None:
    """Load balancers and orchestrators ask for it, and it tells nothing else."""
    async with grpc.aio.insecure_channel(guarded.bootstrap) as channel:
        check = channel.unary_unary(
            "/grpc.health.v1.Health/Check",
            request_serializer=health_pb2.HealthCheckRequest.SerializeToString,
            response_deserializer=health_pb2.HealthCheckResponse.FromString,
        )
        assert (await check(health_pb2.HealthCheckRequest())).status == health_pb2.HealthCheckResponse.SERVING


async def test_everything_that_the_client_does_by_itself_shows_its_token(
    guarded: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with guarded.client() as admin:
        assert (await admin.admin.identify()).name == "admin"
        monkeypatch.setenv("MILLPOND_TOKEN", await admin.admin.create_token("billing", expires_in=600))
    async with millpond.connect(guarded.bootstrap) as client:
        assert (await client.admin.identify()).as_dict() == {
            "name": "billing",
            "kind": "token",
            "roles": [],
            "tenant": "",
        }
        await client.admin.create_topic("all-kinds", partitions=2)
        async with client.producer() as producer:
            await producer.send_many("all-kinds", [b"%d" % number for number in range(100)])
            await producer.schedule("all-kinds", b"later", delay=0.1)
            async with client.consumer("all-kinds", group="readers") as consumer:
                assert len([await anext(consumer) for _ in range(101)]) == 101
            async with client.worker("all-kinds", group="workers") as worker:
                (message,) = await worker.poll(max_messages=1, timeout=10)
                await message.ack()
            await client.admin.create_topic("asked", partitions=1)
            answering = await client.worker("asked", group="answerers")
            async with asyncio.TaskGroup() as tasks:
                working = tasks.create_task(answering.run(twice))
                assert await producer.request("asked", b"2") == b"22"
                working.cancel()
        (received,) = await client.receipts.receive("all-kinds", "others", wait=10)
        assert await client.receipts.settle([Outcome(received.receipt)]) == [None]
        await client.admin.describe_group("readers")
        assert (await client.admin.status()).current


async def test_what_a_revoked_token_had_opened_ends_within_three_seconds(guarded: LocalCluster) -> None:
    async with guarded.client() as admin:
        await admin.admin.create_topic("watched")
        token = await admin.admin.create_token("leaver")
        async with millpond.connect(guarded.bootstrap, token=token) as client:
            producer = await client.producer()
            await producer.send("watched", b"one")
            consumer = await client.consumer("watched")
            worker = await client.worker("watched", group="leavers")
            assert (await anext(consumer)).value == b"one"
            await worker.poll(max_messages=1, timeout=10)
            await admin.admin.revoke_token(token)
            begun = awake()

            async def until_refused(call) -> None:
                while True:
                    await call()

            for call in (
                lambda: anext(consumer),
                lambda: worker.poll(timeout=0.1),
                lambda: producer.send("watched", b"x"),
            ):
                with pytest.raises(Unauthenticated):
                    await until_refused(call)
            assert awake() - begun < REVOKED_SECONDS_MAX
            with pytest.raises(Unauthenticated):
                await client.admin.list_topics()
        with pytest.raises(InvalidRequest, match="no token"):
            await admin.admin.revoke_token(token)


async def test_somebody_with_a_password_comes_in_until_it_is_changed(guarded: LocalCluster) -> None:
    async with guarded.client() as admin:
        await admin.admin.create_user("anna", "correct horse")
        with pytest.raises(InvalidRequest, match="already exists"):
            await admin.admin.create_user("anna", "another")
        async with millpond.connect(guarded.bootstrap, user=("anna", "correct horse")) as client:
            assert (await client.admin.identify()).kind == "password"
            await admin.admin.set_password("anna", "battery")
            with pytest.raises(Unauthenticated):
                await repeated(client.admin.identify)
        with pytest.raises(Unauthenticated, match="name or the password"):
            async with millpond.connect(guarded.bootstrap, user=("anna", "correct horse")):
                pass
        assert await admin.admin.list_users() == ["anna"]
        await admin.admin.delete_user("anna")
        assert await admin.admin.list_users() == []


async def test_a_certificate_says_who_one_is_unless_there_is_a_token(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    broker, mine = authority.broker(["broker"]), authority.client("billing")
    config = {
        "security.required": True,
        "tls.certificate": str(broker.certificate),
        "tls.key": str(broker.key),
        "tls.client_ca": str(authority.certificate),
    }
    async with LocalCluster(config=config) as mutual:
        shown = {"ca": authority.certificate, "certificate": mine.certificate, "key": mine.key}
        async with millpond.connect(mutual.bootstrap, **shown) as client:
            found = await client.admin.identify()
            assert (found.name, found.kind) == ("billing", "certificate")
        async with millpond.connect(mutual.bootstrap, token=mutual.admin_token, **shown) as client:
            assert (await client.admin.identify()).name == "admin"


def secrets_in(directory: Path, secrets: list[str]) -> list[str]:
    """The files below a directory that have one of these."""
    return sorted(
        path.name
        for path in directory.rglob("*")
        if path.is_file() and any(secret.encode() in path.read_bytes() for secret in secrets)
    )


async def test_no_secret_is_in_any_log_or_file_but_that_of_the_administrator(guarded: LocalCluster) -> None:
    assert guarded.admin_token is not None
    async with guarded.client() as admin:
        token = await admin.admin.create_token("careless")
        await admin.admin.create_user("berta", "battery staple")
    async with millpond.connect(guarded.bootstrap, token=token, client_id=token) as client:
        await client.admin.identify()
    wrong = token[:-4] + "0000"
    with pytest.raises(Unauthenticated):
        async with millpond.connect(guarded.bootstrap, token=wrong):
            pass
    secrets = [each.rpartition("_")[2] for each in (token, wrong, guarded.admin_token)]
    assert secrets_in(guarded.data_dir, [*secrets, "battery staple"]) == ["admin-token"]
    assert (guarded.data_dir / "broker-1" / "data" / "admin-token").stat().st_mode & 0o777 == 0o600


def test_the_administrators_token_outlives_a_restart_until_it_is_revoked(guarded: LocalCluster) -> None:
    before = guarded.admin_token
    guarded.restart(0)
    with guarded.sync_client(token=before) as client:
        assert client.admin.identify().name == "admin"
        client.admin.revoke_token("admin-1")
    guarded.restart(0)
    assert guarded.admin_token != before
    with guarded.sync_client() as client:
        assert client.admin.identify().name == "admin"
