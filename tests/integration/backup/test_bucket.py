"""Object stores on loopback: their lock, their settings, and their absence."""

from __future__ import annotations

import asyncio
import os
import ssl
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from millpond._local.certificates import Authority
from millpond.backup import bucket, bucket_lock, opened
from millpond.errors import DirectoryInUse, InvalidConfig
from tests.integration.backup.object_store import bucket_served

pytest.importorskip("obstore")


@pytest.fixture
def statuses(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[int]]:
    """What a store answers before it works; 0: it closes the connection."""
    left: list[int] = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            status, body = left.pop(0) if left else 200, b"<ListBucketResult></ListBucketResult>"
            if status:
                self.send_response(status)
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)

        def do_PUT(self) -> None:
            self.rfile.read(int(self.headers["Content-Length"]))
            self.do_GET()

        def log_message(self, *_: object) -> None:
            pass

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        for name in [name for name in os.environ if name.startswith("AWS_")]:
            monkeypatch.delenv(name)
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{server.server_port}")
        monkeypatch.setenv("AWS_ALLOW_HTTP", "true")
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", "test")
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "test")
        monkeypatch.setattr(bucket, "LIBRARY_RETRIES", 0)
        monkeypatch.setattr(bucket, "PAUSE_SECONDS", (0.0,))
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield left
        server.shutdown()
        thread.join()


async def test_a_store_that_is_away_is_asked_again_and_one_that_refuses_is_not(statuses: list[int]) -> None:
    async with opened("s3://bucket/path") as store:
        statuses += [0, 503, 429, 500, 0]
        assert await store.names("files") == []
        statuses += [403, 503]
        with pytest.raises(OSError, match="403"):
            await store.names("files")
    async with opened("s3://bucket/path", timeout=0) as store:
        with pytest.raises(OSError, match="503"):
            await store.names("files")


@pytest.mark.usefixtures("statuses")
async def test_a_store_with_an_untrusted_certificate_is_not_asked_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    issued = Authority(tmp_path).broker(["localhost"])
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(issued.certificate, issued.key)
    async with await asyncio.start_server(lambda _, it: it.close(), "127.0.0.1", 0, ssl=context) as server:
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"https://127.0.0.1:{server.sockets[0].getsockname()[1]}")
        async with opened("s3://bucket/path", timeout=1) as store:
            with pytest.raises(OSError, match="certificate is not trusted"):
                await store.names("files")
    assert "trying again" not in caplog.text


async def test_a_store_without_conditional_writes_is_recognized(statuses: list[int]) -> None:
    async with opened("s3://bucket/path") as store:
        statuses += [501]
        with pytest.raises(NotImplementedError):
            await store.write_if("lock", b"data", None)
        statuses += [403]
        with pytest.raises(OSError, match="403"):
            await store.write_if("lock", b"data", None)


@pytest.mark.parametrize(
    ("name", "value", "said"),
    [
        ("AWS_ENDPOINT_URL", "127.0.0.1:9", "AWS_ENDPOINT_URL.*must be a URL"),
        ("AWS_ENDPOINT_URL", "http://127.0.0.1:9 ", "must be a URL"),
        ("AWS_ENDPOINT_URL", "http://127.0.0.1:99999", "must be a URL"),
        ("AWS_ALLOW_HTTP", "false", "AWS_ALLOW_HTTP=true"),
        ("AWS_ACCESS_KEY_ID", "test\n", "AWS_ACCESS_KEY_ID.*line break"),
        ("AWS_TIMEOUT", "soon", "soon"),
    ],
)
@pytest.mark.usefixtures("statuses")
async def test_a_bad_setting_is_named_before_the_library_can_panic(
    name: str, value: str, said: str, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv(name, value)
    with pytest.raises(InvalidConfig, match=said):
        async with opened("s3://bucket/path") as store:
            await store.names("files")
    assert capfd.readouterr().err == ""


async def test_backups_in_one_bucket_lock_each_other_out(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    pytest.importorskip("moto")
    monkeypatch.setattr(bucket_lock, "RENEW_SECONDS", 0.05)
    monkeypatch.setattr(bucket_lock, "POLL_SECONDS", 0.05)
    with bucket_served() as url:
        async with opened(f"{url}/one", is_new=True):
            with pytest.raises(DirectoryInUse, match="another backup"):
                async with opened(f"{url}/one", is_new=True):
                    pass
            async with opened(f"{url}/one"), opened(f"{url}/two", is_new=True):
                pass
        async with opened(f"{url}/one", is_new=True) as store:
            await store.write("files/needed", b"")
            await bucket.ObjectStore(f"{url}/one").write("lock", b"held by one that has taken over")
            monkeypatch.setattr(bucket_lock, "LEASE_SECONDS", 0.0)
            with pytest.raises(DirectoryInUse):
                await store.remove("files/needed")
            assert await store.names("files") == ["files/needed"]
        with pytest.raises(LookupError):  # a failure comes as it is, and releases the lock
            async with opened(f"{url}/two", is_new=True):
                raise LookupError
        assert (await bucket.ObjectStore(f"{url}/two").read("lock")).startswith(b"free")
    assert "conditional" not in caplog.text
