"""Makes and installs certificates."""

from __future__ import annotations

import datetime as dt
from typing import NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
)


class Made(NamedTuple):
    certificate: x509.Certificate
    key: object


def made(name, signer=None, *, days=365, key=None, extensions=()):
    """An authority, unless it gets extensions."""
    key, now = key or ec.generate_private_key(ec.SECP256R1()), dt.datetime.now(dt.UTC)
    subject = x509.Name.from_rfc4514_string(f"CN={name}")
    builder = x509.CertificateBuilder(
        subject if signer is None else signer.certificate.subject,
        subject,
        key.public_key(),
        x509.random_serial_number(),
        now - dt.timedelta(days=9),
        now + dt.timedelta(days=days),
    )
    for extension in extensions or [x509.BasicConstraints(ca=True, path_length=None)]:
        builder = builder.add_extension(extension, critical=False)
    return Made(builder.sign(key if signer is None else signer.key, hashes.SHA256()), key)


def store(path, *chain):
    path.write_bytes(b"".join(each.certificate.public_bytes(Encoding.PEM) for each in chain))
    return path


def install(issued, *chain):
    store(issued.certificate, *chain)
    issued.key.write_bytes(chain[0].key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
