"""A client's settings for encryption: where they come from, and what is said about files that do not work."""

from __future__ import annotations

import pytest

from millpond._local.certificates import Authority
from millpond._transport.connection.tls import ClientTls, TlsFiles, tls_files
from millpond.wire.errors import InvalidConfig

NAMED = {"MILLPOND_CA": "env.crt", "MILLPOND_CERTIFICATE": "own.crt", "MILLPOND_KEY": "own.key"}


@pytest.mark.parametrize(
    ("environ", "given", "files"),
    [
        ({}, {}, None),
        ({}, {"tls": True}, TlsFiles()),
        ({"MILLPOND_TLS": "1"}, {}, TlsFiles()),
        ({}, {"ca": "a.crt"}, TlsFiles(ca="a.crt")),
        (NAMED, {}, TlsFiles("env.crt", "own.crt", "own.key")),
        (NAMED, {"ca": "a.crt"}, TlsFiles("a.crt", "own.crt", "own.key")),
        (NAMED, {"certificate": "both.pem"}, TlsFiles("env.crt", "both.pem")),
        (NAMED, {"tls": False}, None),
        (NAMED | {"MILLPOND_TLS": "0"}, {}, None),
        (NAMED | {"MILLPOND_TLS": "0"}, {"ca": "a.crt"}, TlsFiles("a.crt", "own.crt", "own.key")),
    ],
)
def test_arguments_come_before_the_environment(environ, given, files):
    assert tls_files(environ, **given) == files


@pytest.mark.parametrize(
    ("environ", "given"),
    [({}, {"tls": False, "ca": "a.crt"}), ({}, {"key": "a.key"}), ({"MILLPOND_TLS": "maybe"}, {})],
)
def test_settings_that_contradict_each_other_are_refused(environ, given):
    with pytest.raises(InvalidConfig):
        tls_files(environ, **given)


def test_files_that_do_not_work_are_refused_with_their_names(tmp_path):
    authority = Authority(tmp_path)
    one, two = authority.client("one"), authority.client("two")
    ca = str(authority.certificate)
    for files, told in (
        (TlsFiles(ca=str(tmp_path / "none")), "ca: .*none cannot be read: No such file"),
        (TlsFiles(ca=str(one.key)), "ca: .*has no valid certificate"),
        (TlsFiles(ca, str(one.certificate)), r"key: .*one\.crt has no private key"),
        (TlsFiles(ca, str(one.certificate), str(two.key)), r"key: .*two\.key does not belong to .*one\.crt"),
    ):
        with pytest.raises(InvalidConfig, match=told):
            ClientTls(files)
    both = tmp_path / "both.pem"
    both.write_bytes(one.certificate.read_bytes() + one.key.read_bytes())
    ClientTls(TlsFiles(ca, str(both)))
