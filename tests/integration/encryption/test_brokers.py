"""How brokers with and without encryption reach each other, and what is said where they cannot."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import grpc
import pytest

from millpond._local.certificates import Authority, Issued
from millpond_broker.access.certificates import CertificateFiles, TlsFiles
from millpond_broker.listening import bind
from millpond_broker.rpc import mixed_port
from millpond_broker.rpc.encryption import Encryption, try_handshake
from millpond_broker.rpc.peers.handshake import Reason, unreached
from tests.support.waiting import block_until

METHOD = "/test.Echo/Say"
SECONDS_MAX = 20.0


def files_of(issued: Issued, authority: Path) -> CertificateFiles:
    names = TlsFiles(
        certificate=issued.certificate, key=issued.key, authority=authority, authority_key="peer_ca"
    )
    return CertificateFiles(names, try_handshake)


@pytest.fixture(scope="module")
def settings(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Callable[[], Encryption]]:
    ours, others = (Authority(tmp_path_factory.mktemp(name)) for name in ("ours", "others"))
    own = files_of(ours.broker(["b1"]), ours.certificate)
    late = files_of(ours.broker(["late"], days=0), ours.certificate)
    foreign = files_of(others.broker(["b1"]), others.certificate)
    return {
        "off": Encryption,
        "optional": lambda: Encryption(own, is_optional=True),
        "on": lambda: Encryption(own),
        "expired": lambda: Encryption(late),
        "foreign": lambda: Encryption(foreign),
    }


@contextmanager
def serving(encryption: Encryption) -> Iterator[int]:
    """A server that repeats what it is told; its port."""
    server = grpc.server(ThreadPoolExecutor(2))
    handler = grpc.unary_unary_rpc_method_handler(lambda said, _context: said)
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("test.Echo", {"Say": handler}),))
    port = bind("localhost:0", "listen", encryption.add_port(server))
    server.start()
    try:
        yield port
    finally:
        server.stop(None).wait(SECONDS_MAX)
        encryption.close()


def said(encryption: Encryption, port: int) -> bytes:
    options = (("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0))
    with encryption.open_channel(f"dns:///localhost:{port}", options) as channel:
        answer: bytes = channel.unary_unary(METHOD)(b"hello", timeout=SECONDS_MAX)
        return answer


@pytest.mark.parametrize(
    ("opener", "server"),
    [
        ("off", "off"),
        ("off", "optional"),
        ("optional", "off"),
        ("optional", "optional"),
        ("on", "optional"),
        ("optional", "on"),
        ("on", "on"),
    ],
)
def test_a_cluster_can_change_over_from_each_setting_to_the_next(settings, opener, server) -> None:
    with serving(settings[server]()) as port:
        assert said(settings[opener](), port) == b"hello"


def test_the_log_says_who_still_connects_without_encryption(settings, monkeypatch, caplog) -> None:
    monkeypatch.setattr(mixed_port, "LOG_SECONDS", 0.05)
    caplog.set_level("INFO")
    with serving(settings["optional"]()) as port:
        options = (("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0))
        with grpc.insecure_channel(f"127.0.0.1:{port}", options) as channel:
            assert channel.unary_unary(METHOD)(b"hello", timeout=SECONDS_MAX) == b"hello"
            block_until(lambda: "without_encryption" in caplog.messages)
    (record, *_) = (each for each in caplog.records if each.getMessage() == "without_encryption")
    assert record.millpond_fields["addresses"] == ["127.0.0.1"]


@pytest.mark.parametrize(
    ("opener", "server", "told"),
    [
        ("off", "on", "it ends connections at once"),
        ("on", "off", "it does not use encryption"),
        ("on", "foreign", r"the authority in tls\.peer_ca has not signed its certificate"),
        ("on", "expired", "its certificate has expired"),
        ("expired", "on", "it ends connections at once"),
    ],
)
def test_brokers_that_do_not_fit_together_say_so(settings, opener, server, told) -> None:
    with serving(settings[server]()) as port, pytest.raises(grpc.RpcError) as raised:
        said(settings[opener](), port)
    refused = unreached(raised.value.details())
    assert refused.reason is Reason.ENCRYPTION
    assert refused.detail.startswith(told.replace("\\", ""))
