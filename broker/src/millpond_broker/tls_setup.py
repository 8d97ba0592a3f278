"""The encryption of a broker's ports, built from its settings.

`app` imports this module only if the broker has a certificate, because the library for certificates takes
time to load.
"""

from __future__ import annotations

from typing import Final

from millpond_broker.access.certificates import CertificateFiles, TlsFiles, watch_certificates
from millpond_broker.config import TlsConfig
from millpond_broker.core.cluster.health_problems import HealthProblemKind
from millpond_broker.replication.health_monitor import HealthMonitor
from millpond_broker.rpc.encryption import Encryption, try_handshake


class TlsSetup:
    """The certificates for clients and for other brokers. Raises InvalidConfig if they cannot be used."""

    def __init__(self, tls: TlsConfig, host: str | None = None, peer_host: str | None = None) -> None:
        """The hosts are those that the broker advertises to clients and to other brokers."""
        assert tls.certificate is not None, "it is not called without one"
        certificate = tls.certificate
        key = tls.key or tls.certificate
        for_clients = CertificateFiles(
            TlsFiles(
                certificate=certificate,
                key=key,
                authority=tls.client_ca,
                authority_key="client_ca",
                host=host,
            ),
            try_handshake,
        )
        self._files = [for_clients]
        self.clients: Final = Encryption(for_clients, is_optional=tls.optional)
        self.peers = Encryption()
        if tls.peer_ca is not None:
            for_peers = CertificateFiles(
                TlsFiles(
                    certificate=certificate,
                    key=key,
                    authority=tls.peer_ca,
                    authority_key="peer_ca",
                    is_own_authority=True,
                    host=peer_host,
                ),
                try_handshake,
            )
            self._files.append(for_peers)
            self.peers = Encryption(for_peers, is_optional=tls.optional)

    async def watch(self, health_monitor: HealthMonitor) -> None:
        """Reload the certificates when they change, and report their problems, until cancelled."""

        def tell(problem: str | None) -> None:
            if problem is None:
                health_monitor.clear(HealthProblemKind.CERTIFICATE)
            else:
                health_monitor.report(HealthProblemKind.CERTIFICATE, reason=problem)

        await watch_certificates(self._files, tell)
