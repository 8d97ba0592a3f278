"""A broker's certificate files: what is refused at the start, and what happens when they change."""

from __future__ import annotations

import shutil
import time

import pytest
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    PrivateFormat,
    load_pem_private_key,
)

from millpond._local.certificates import Authority
from millpond.wire.errors import InvalidConfig
from millpond_broker.security import certificates
from millpond_broker.security.certificates import WARN_SECONDS, CertificateFiles, TlsFiles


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
        )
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
    files.look(time.time())
    assert files.current is before, "nothing has changed"
    authority.broker(["b1", "b2"])
    files.look(time.time())
    assert files.current.chain == issued.certificate.read_bytes() != before.chain


def test_a_pair_that_is_replaced_one_after_the_other_is_no_problem(tmp_path, authority, issued):
    files = files_of(issued)
    other = authority.broker(["b2"])
    shutil.copy(other.certificate, issued.certificate)
    files.look(time.time())
    assert files.problem(time.time()) is None, "half of a change"
    shutil.copy(other.key, issued.key)
    files.look(time.time())
    assert files.current.key == other.key.read_bytes()
    assert files.problem(time.time()) is None


def test_what_cannot_be_used_later_is_reported_and_the_old_certificate_stays(issued):
    files = files_of(issued)
    before = files.current
    issued.certificate.write_text("x")
    files.look(time.time())
    files.look(time.time())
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
        files.look(time.time())
        files.look(time.time())
        assert told in files.problem(time.time())
        assert files.current is before
    files.look(before.expires_at + 1)
    assert files.current.key == foreign.key.read_bytes(), "the good one is none any more"


def test_a_broker_survives_whatever_a_file_has_in_it(issued, monkeypatch):
    files = files_of(issued)
    before = files.current

    def fail(_files):
        raise RuntimeError("a bug of the library")

    monkeypatch.setattr(certificates, "read", fail)
    issued.certificate.touch()
    files.look(time.time())
    files.look(time.time())
    assert "RuntimeError: a bug of the library" in files.problem(time.time())
    assert files.current is before


def test_a_certificate_is_reported_two_weeks_before_it_expires(issued):
    files = files_of(issued)
    expires = files.current.expires_at
    assert files.problem(expires - WARN_SECONDS - 60) is None
    assert "b1.crt expires on" in files.problem(expires - WARN_SECONDS + 60)
    assert "b1.crt has expired on" in files.problem(expires + 60)
