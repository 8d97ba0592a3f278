"""Tries a server's certificate in a TLS handshake within this process, before a port takes it over."""

from __future__ import annotations

import ssl
from contextlib import suppress
from typing import Final

ROUNDS_MAX: Final = 4
"""A handshake takes up to three turns of each side."""


def why_clients_refuse(certificate: str, key: str, host: str | None = None) -> str | None:
    """Return why a client that trusts the issuer fails with a server that has these files, or None.

    The client checks dates, purposes and the strength of keys, and the name if there is a `host`. This blocks
    for some milliseconds. Raises OSError if the files cannot be read.
    """
    serving = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    trusting = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    trusting.check_hostname = host is not None
    trusting.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # the root is seldom in the file
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    try:
        serving.load_cert_chain(certificate, key, password="")  # without one, OpenSSL asks at the terminal
        trusting.load_verify_locations(certificate)
        client = trusting.wrap_bio(to_client, to_server, server_hostname=host)
        server = serving.wrap_bio(to_server, to_client, server_side=True)
        for _ in range(ROUNDS_MAX):
            with suppress(ssl.SSLWantReadError):
                client.do_handshake()
                return None
            with suppress(ssl.SSLWantReadError):
                server.do_handshake()
    except ssl.SSLCertVerificationError as error:
        return error.verify_message
    except (ssl.SSLError, ValueError) as error:
        return str(error)
    return "the handshake does not end"
