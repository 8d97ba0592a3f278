"""A private authority: who is named in its certificates, who may read its keys, and how one is renewed."""

from __future__ import annotations

import stat
from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID

from millpond._local.certificates import DAYS, Authority
from millpond.wire.errors import InvalidConfig


def certificate(path):
    return x509.load_pem_x509_certificate(path.read_bytes())


def test_a_broker_has_its_names_and_addresses_and_those_of_its_own_machine(tmp_path):
    issued = Authority(tmp_path).broker(["b1.example", "10.0.0.7"])
    names = certificate(issued.certificate).extensions.get_extension_for_class(x509.SubjectAlternativeName)
    assert names.value.get_values_for_type(x509.DNSName) == ["b1.example", "localhost"]
    addresses = map(str, names.value.get_values_for_type(x509.IPAddress))
    assert list(addresses) == ["10.0.0.7", "127.0.0.1", "::1"]
    assert issued.expires - datetime.now(UTC) > timedelta(days=DAYS - 1)


def test_only_the_owner_can_read_keys(tmp_path):
    authority = Authority(tmp_path)
    authority.broker(["b1"])
    authority.client("billing")
    keys = sorted(tmp_path.glob("*.key"))
    assert [key.name for key in keys] == ["b1.key", "billing.key", "ca.key"]
    assert {stat.S_IMODE(key.stat().st_mode) for key in keys} == {0o600}


def test_a_client_cannot_pose_as_a_broker(tmp_path):
    issued = Authority(tmp_path).client("billing")
    uses = certificate(issued.certificate).extensions.get_extension_for_class(x509.ExtendedKeyUsage)
    assert list(uses.value) == [ExtendedKeyUsageOID.CLIENT_AUTH]


def test_a_renewed_certificate_has_the_same_key_and_authority(tmp_path):
    before = Authority(tmp_path).broker(["b1"], days=1)
    key, old = before.key.read_bytes(), certificate(before.certificate)
    after = Authority(tmp_path).broker(["b1"])
    new = certificate(after.certificate)
    assert after.key.read_bytes() == key
    assert new.public_key() == old.public_key()
    assert new.not_valid_after_utc > old.not_valid_after_utc
    new.verify_directly_issued_by(certificate(tmp_path / "ca.crt"))


@pytest.mark.parametrize("name", ["b1:7070", "", "a b", "../b1"])
def test_what_is_no_host_name_is_refused(tmp_path, name):
    with pytest.raises(InvalidConfig, match="host name"):
        Authority(tmp_path).broker([name])


@pytest.mark.parametrize("name", ["ca", "../b1", "", "x" * 65])
def test_what_cannot_name_a_client_and_its_files_is_refused(tmp_path, name):
    with pytest.raises(InvalidConfig):
        Authority(tmp_path).client(name)


def test_an_authority_without_its_key_says_what_is_missing(tmp_path):
    Authority(tmp_path)
    (tmp_path / "ca.key").unlink()
    with pytest.raises(InvalidConfig, match=r"ca\.key: is missing"):
        Authority(tmp_path)
