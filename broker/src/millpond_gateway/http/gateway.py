"""What the operations work with."""

from __future__ import annotations

from typing import Final

from millpond_gateway.http.members import Members
from millpond_gateway.http.readers import Readers
from millpond_gateway.shared.cluster import Cluster


class Gateway:
    """The connection to the cluster, and the consumers that are kept between requests."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster: Final = cluster
        self.readers: Final = Readers(cluster)
        self.members: Final = Members(cluster)

    @property
    def is_busy(self) -> bool:
        """Whether any client is reading or is a member of a group."""
        return bool(self.readers.open or self.members.count)
