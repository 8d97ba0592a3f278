"""A broker's certificate files: what is refused at the start, and what happens when they change."""

from __future__ import annotations

import re
import shutil
import time

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    PrivateFormat,
    load_pem_private_key,
)

from millpond._local.certificates import Authority
from millpond.wire.errors import InvalidConfig
from millpond_broker.access import certificates
from millpond_broker.access.certificates import CertificateFiles, TlsFiles
from millpond_broker.rpc.encryption import try_handshake
from tests.unit.broker.access.authorities import install, made, store


@pytest.fixture
def authority(tmp_path):
    return Authority(tmp_path)


@pytest.fixture
def issued(authority):
    return authority.broker(["b1"])


def files_of(issued, authority=None, *, is_own_authority=False):
    return CertificateFiles(
        TlsFiles(
            certificate=issued.certificate,
            key=issued.key,
            authority=authority,
            authority_key="client_ca",
            is_own_authority=is_own_authority,
        ),
        try_handshake,
    )


def locked(path):
    """The same key with a password."""
    key = load_pem_private_key(path.read_bytes(), password=None)
    path.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(b"x")))


@pytest.mark.parametrize(
    ("damage", "told"),
    [
        (lambda issued: issued.certificate.unlink(), r"tls\.certificate: .*b1\.crt cannot be read: No such"),
        (lambda issued: issued.certificate.write_text("x"), r"tls\.certificate: .*no valid certificate"),
        (lambda issued: issued.key.write_text("x"), r"tls\.key: .*b1\.key is not a private key"),
        (
            lambda issued: shutil.copy(issued.key.with_name("ca.key"), issued.key),
            r"does not belong to .*b1\.crt",
        ),
        (lambda issued: locked(issued.key), r"tls\.key: .*is encrypted"),
    ],
    ids=["missing", "no certificate", "no key", "another key", "password"],
)
def test_what_cannot_be_used_is_refused_at_the_start_with_its_setting_and_file(issued, damage, told):
    damage(issued)
    with pytest.raises(InvalidConfig, match=told):
        files_of(issued)


def test_an_authority_that_cannot_be_read_is_refused_by_its_own_setting(tmp_path, issued):
    with pytest.raises(InvalidConfig, match=r"tls\.client_ca: .*none cannot be read"):
        files_of(issued, tmp_path / "none")


def test_a_renewed_certificate_is_used(authority, issued):
    files = files_of(issued)
    before = files.current
    files.reload_if_changed(time.time())
    assert files.current is before, "nothing has changed"
    authority.broker(["b1", "b2"])
    files.reload_if_changed(time.time())
    assert files.current.chain == issued.certificate.read_bytes() != before.chain


def test_a_pair_that_is_replaced_one_after_the_other_is_no_problem(tmp_path, authority, issued):
    files = files_of(issued)
    other = authority.broker(["b2"])
    shutil.copy(other.certificate, issued.certificate)
    files.reload_if_changed(time.time())
    assert files.problem(time.time()) is None, "half of a change"
    shutil.copy(other.key, issued.key)
    files.reload_if_changed(time.time())
    assert files.current.key == other.key.read_bytes()
    assert files.problem(time.time()) is None


def test_what_cannot_be_used_later_is_reported_and_the_old_certificate_stays(issued):
    files = files_of(issued)
    before = files.current
    issued.certificate.write_text("x")
    files.reload_if_changed(time.time())
    files.reload_if_changed(time.time())
    assert "a new one cannot be used: tls.certificate" in files.problem(time.time())
    assert files.current is before


def test_one_that_nobody_would_accept_does_not_replace_a_good_one(tmp_path, authority, issued):
    files = files_of(issued, authority.certificate, is_own_authority=True)
    before = files.current
    foreign = Authority(tmp_path / "others").broker(["b1"])
    for bad, told in (
        (authority.broker(["late"], days=0), "b1.crt has expired on"),
        (foreign, "b1.crt is not signed by"),
    ):
        shutil.copy(bad.certificate, issued.certificate)
        shutil.copy(bad.key, issued.key)
        files.reload_if_changed(time.time())
        files.reload_if_changed(time.time())
        assert told in files.problem(time.time())
        assert files.current is before
    files.reload_if_changed(before.expires_at + 1)
    assert files.current.key == foreign.key.read_bytes(), "the good one is none any more"


def test_a_broker_survives_whatever_a_file_has_in_it(issued, monkeypatch):
    files = files_of(issued)
    before = files.current

    def fail(_files):
        raise RuntimeError("a bug of the library")

    monkeypatch.setattr(certificates, "read", fail)
    issued.certificate.touch()
    files.reload_if_changed(time.time())
    files.reload_if_changed(time.time())
    assert "RuntimeError: a bug of the library" in files.problem(time.time())
    assert files.current is before


@pytest.mark.parametrize(("days", "warn_days"), [(365, 30), (90, 14)])
def test_a_certificate_is_reported_weeks_before_it_expires(authority, days, warn_days):
    files = files_of(authority.broker(["b1"], days))
    warn_seconds = warn_days * 86_400
    expires = files.current.expires_at
    assert files.problem(expires - warn_seconds - 60) is None
    assert "b1.crt expires on" in files.problem(expires - warn_seconds + 60)
    assert "b1.crt has expired on" in files.problem(expires + 60)


# --- certificates that other tools make --------------------------------------------------------------


def own(signer, *, key=None, usages=()):
    names = x509.SubjectAlternativeName([x509.DNSName("*.brokers.example")])
    return made(
        "broker", signer, key=key, extensions=[names, *([x509.ExtendedKeyUsage(usages)] if usages else [])]
    )


@pytest.mark.parametrize("is_for_brokers", [False, True])
@pytest.mark.parametrize(
    ("new_key", "is_usable"),
    [
        (lambda: rsa.generate_private_key(65537, 2048), True),
        (lambda: ec.generate_private_key(ec.SECP384R1()), True),
        (lambda: ec.generate_private_key(ec.SECP256K1()), False),
        (ed25519.Ed25519PrivateKey.generate, False),
    ],
    ids=["RSA", "P-384", "secp256k1", "Ed25519"],
)
def test_a_renewed_certificate_is_adopted_only_if_grpc_can_use_it(
    tmp_path, issued, new_key, is_usable, is_for_brokers
):
    root = made("root")
    install(issued, own(root))
    files = files_of(issued, store(tmp_path / "root.crt", root), is_own_authority=is_for_brokers)
    before = files.current
    install(issued, own(root, key=new_key()))
    files.reload_if_changed(time.time())
    files.reload_if_changed(time.time())
    assert (files.current is not before) == is_usable
    problem = files.problem(time.time())
    assert problem is None if is_usable else "gRPC" in problem


def test_a_certificate_for_servers_only_is_reported_where_brokers_show_it_to_each_other(tmp_path, issued):
    root = made("root")
    install(issued, own(root, usages=[x509.ExtendedKeyUsageOID.SERVER_AUTH]))
    assert files_of(issued).problem(time.time()) is None
    files = files_of(issued, store(tmp_path / "root.crt", root), is_own_authority=True)
    assert "allows servers and clients" in files.problem(time.time())


@pytest.mark.parametrize(
    ("root_days", "middle_days", "told"),
    [
        (3, 999, r"the authority CN=root in \S+root\.crt expires on"),
        (999, 3, r"the authority CN=middle in \S+b1\.crt expires on"),
        (999, -1, r"the authority CN=middle in \S+b1\.crt has expired on"),
    ],
)
def test_each_authority_above_a_certificate_is_reported_when_it_expires(
    tmp_path, issued, root_days, middle_days, told
):
    root = made("root", days=root_days)
    middle = made("middle", root, days=middle_days)
    install(issued, own(middle), middle)
    files = files_of(issued, store(tmp_path / "root.crt", root), is_own_authority=True)
    assert re.match(told, files.problem(time.time()))


@pytest.mark.parametrize("is_for_brokers", [False, True])
def test_an_authority_that_was_renewed_or_replaced_is_not_reported(tmp_path, issued, is_for_brokers):
    root = made("root", days=3)
    bundle = store(tmp_path / "root.crt", root, made("root", key=root.key), made("retired", days=-1))
    install(issued, own(root))
    assert files_of(issued, bundle, is_own_authority=is_for_brokers).problem(time.time()) is None


@pytest.mark.parametrize(("days", "told"), [(3, "expires on"), (-1, "has expired on")])
def test_the_authority_of_clients_is_reported_when_it_expires(tmp_path, issued, days, told):
    files = files_of(issued, store(tmp_path / "clients.crt", made("clients", days=days)))
    assert f"CN=clients in {tmp_path / 'clients.crt'} {told}" in files.problem(time.time())


@pytest.mark.parametrize(
    ("extension", "told"),
    [
        (x509.ExtendedKeyUsage([x509.ExtendedKeyUsageOID.CLIENT_AUTH]), "purpose"),
        (x509.SubjectAlternativeName([x509.DNSName("elsewhere")]), "not valid for 'b1'"),
    ],
)
def test_a_renewed_certificate_that_clients_would_refuse_is_not_adopted(issued, extension, told):
    paths = TlsFiles(
        certificate=issued.certificate, key=issued.key, authority=None, authority_key="", host="b1"
    )
    files = CertificateFiles(paths, try_handshake)
    before = files.current
    install(issued, made("b1", made("root"), extensions=[extension]))
    files.reload_if_changed(time.time())
    files.reload_if_changed(time.time())
    assert files.current is before
    assert told in files.problem(time.time())
