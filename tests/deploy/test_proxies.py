"""The manual's settings for nginx and HAProxy, in the real programs, before a real broker on loopback."""

import os
import re
import shutil
import socket
import subprocess
from contextlib import contextmanager

import pytest

from millpond._local.ports import free_ports
from millpond._local.process import COMMAND
from millpond._runtime import process
from millpond.client import connect
from tests.support.cluster import values
from tests.support.recipes import recipe
from tests.support.waiting import block_until

NGINX = "nginx", recipe("proxies.md", "grpc_pass")
HAPROXY_TCP = "haproxy", recipe("proxies.md", "mode tcp")
HAPROXY_HTTP = "haproxy", recipe("proxies.md", "mode http")
WARNING = "keep being cut"

pytestmark = pytest.mark.skipif(
    not (shutil.which("nginx") and shutil.which("haproxy")),
    reason="needs nginx and HAProxy: make deploy-files",
)


@pytest.fixture(params=["grpc", "forked"])
def _carrier(request, monkeypatch):
    monkeypatch.setattr(process, "is_grpc_usable", request.param == "grpc")


@contextmanager
def broker(directory, listen, advertise):
    config = directory / "broker.toml"
    config.write_text(
        f'[broker]\nid = 1\ndata_dir = "{directory}/data"\nlisten = "{listen}"\nadvertise = "{advertise}"\n'
        '[http]\nlisten = "127.0.0.1:0"\n'
    )
    with subprocess.Popen([*COMMAND, "--config", config], stdout=subprocess.PIPE) as running:
        try:
            assert b"ready" in running.stdout.readline()
            yield
        finally:
            running.kill()


@contextmanager
def behind(program, settings, directory):
    """Yield the proxy's address."""
    port, back = free_ports(2)
    front, file = f"127.0.0.1:{port}", directory / "proxy.conf"
    with broker(directory, f"127.0.0.1:{back}", front):
        text = settings.replace("192.0.2.1:8070", front).replace("10.0.0.1:7070", f"127.0.0.1:{back}")
        assert set(re.findall(r"[\d.]+(?=:\d)", text)) == {"127.0.0.1"}
        if program == "nginx":
            kinds = "client_body", "proxy", "fastcgi", "uwsgi", "scgi"
            text += "".join(f"{kind}_temp_path {kind};" for kind in kinds)
            text = f"daemon off; master_process off; pid pid; events {{}} http {{ access_log off; {text} }}"
            options = ["-p", directory, "-e", "stderr", "-c", file]
        else:
            options = ["-db", "-n", "100", "-f", file]
        file.write_text(text)
        with subprocess.Popen([program, *options]) as proxy:
            try:
                block_until(lambda: proxy.poll() is not None or listens(port))
                assert proxy.poll() is None
                yield front
            finally:
                proxy.kill()


def listens(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


async def carry_megabytes(client):
    await client.admin.create_topic("t", partitions=1)
    sent = [os.urandom(10_000) for _ in range(450)]
    async with client.producer() as producer:
        await producer.send_many("t", sent)
    assert await values(client, "t") == sent


@pytest.mark.usefixtures("_carrier")
@pytest.mark.parametrize("proxy", [NGINX, HAPROXY_TCP, HAPROXY_HTTP], ids=["nginx", "tcp", "http"])
async def test_the_manuals_settings_cut_no_stream(proxy, tmp_path, caplog):
    with behind(*proxy, tmp_path) as front:
        async with connect(front) as client:
            await carry_megabytes(client)
    assert WARNING not in caplog.text


async def test_the_default_of_nginx_gives_one_warning_and_loses_and_doubles_nothing(tmp_path, caplog):
    with behind("nginx", NGINX[1].replace("client_max_body_size 0;", ""), tmp_path) as front:
        async with connect(front) as client:
            await carry_megabytes(client)
    assert caplog.text.count(WARNING) == 1
