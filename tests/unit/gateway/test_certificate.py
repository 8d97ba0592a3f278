"""The certificate of a gateway's port, before and after its files have changed."""

from __future__ import annotations

import asyncio
import shutil
import ssl
from contextlib import suppress

import pytest
from cryptography import x509

from millpond._local.certificates import Authority
from millpond.errors import InvalidConfig
from millpond_gateway.shared import certificate
from tests.support.waiting import until
from tests.unit.broker.access.authorities import install, made


async def shown_at(port: int) -> bytes | None:
    """The certificate that a new client gets."""
    anybody = ssl.create_default_context()
    anybody.check_hostname, anybody.verify_mode = False, ssl.CERT_NONE
    _, writer = await asyncio.open_connection("127.0.0.1", port, ssl=anybody)
    shown = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
    writer.close()
    with suppress(OSError):
        await writer.wait_closed()
    return shown


async def test_new_connections_get_a_certificate_that_was_replaced(tmp_path, monkeypatch):
    monkeypatch.setattr(certificate, "RENEW_SECONDS", 0.01)
    authority = Authority(tmp_path)
    issued, other = authority.broker(["a"]), authority.broker(["b"])
    files = [str(issued.certificate), str(issued.key)]
    context = certificate.load_tls_context(files, "--mqtt-certificate")
    server = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0, ssl=context)
    port = server.sockets[0].getsockname()[1]
    async with server, certificate.reloading_certificate(context, files), asyncio.timeout(60):
        before = await shown_at(port)
        shutil.copy(other.certificate, issued.certificate)  # for a moment, it does not fit the key
        assert await shown_at(port) == before
        shutil.copy(other.key, issued.key)
        expected = ssl.PEM_cert_to_DER_cert(other.certificate.read_text().partition("-----END")[0] + END)
        while await shown_at(port) != expected:
            pass


@pytest.mark.parametrize(
    ("usage", "days", "told"),
    [
        (x509.ExtendedKeyUsageOID.CLIENT_AUTH, 9, "purpose"),
        (x509.ExtendedKeyUsageOID.SERVER_AUTH, -1, "has expired"),
    ],
    ids=["for clients", "old"],
)
async def test_one_that_clients_would_refuse_is_not_taken_over(
    tmp_path, monkeypatch, caplog, *, usage, days, told
):
    monkeypatch.setattr(certificate, "RENEW_SECONDS", 0.01)
    issued = Authority(tmp_path).broker(["a"])
    files = [str(issued.certificate), str(issued.key)]
    context = certificate.load_tls_context(files, "--mqtt-certificate")
    server = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0, ssl=context)
    port = server.sockets[0].getsockname()[1]
    async with server, certificate.reloading_certificate(context, files):
        before = await shown_at(port)
        install(issued, made("a", made("root"), days=days, extensions=[x509.ExtendedKeyUsage([usage])]))
        await until(lambda: told in caplog.text)
        assert await shown_at(port) == before


def test_files_that_cannot_be_used_are_refused_with_their_option(tmp_path):
    assert certificate.load_tls_context([], "--mqtt-certificate") is None
    with pytest.raises(InvalidConfig, match=r"--mqtt-certificate.*none cannot be used: No such file"):
        certificate.load_tls_context([str(tmp_path / "none")], "--mqtt-certificate")


END = "-----END CERTIFICATE-----\n"
