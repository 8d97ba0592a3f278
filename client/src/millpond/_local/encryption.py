"""Sets up TLS for a local cluster, with certificates from a private certificate authority."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from millpond._local.up.checks import CERTIFICATES

BROKER: Final = "broker"
"""The name in the certificate, which all brokers of this machine share."""


def ca_certificate_path(directory: Path) -> Path:
    """The path of the CA certificate that clients must trust. It exists if the cluster is encrypted."""
    return directory.absolute() / CERTIFICATES / "ca.crt"


def set_up_tls(directory: Path) -> dict[str, str]:
    """Make or renew the certificates in a cluster's directory, and return the brokers' settings for them."""
    # The import takes a quarter of a second, which only encrypted clusters should pay.
    from millpond._local.certificates import Authority  # noqa: PLC0415 - see above

    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    authority = Authority(directory.absolute() / CERTIFICATES)
    own = authority.broker([BROKER])
    return {
        "tls.certificate": str(own.certificate),
        "tls.key": str(own.key),
        "tls.peer_ca": str(authority.certificate),
    }
