"""How a call names the cluster that it is meant for, and how a broker of another refuses it (rule N1)."""

from typing import Final

CLUSTER_ID_KEY: Final = "millpond-cluster-id"
"""Key in the metadata of a call. The value is the id in lower-case hexadecimal. It is optional."""
OTHER_CLUSTER_KEY: Final = "millpond-other-cluster"
"""Key in the trailing metadata of the refusal, whose status is UNAVAILABLE. Nothing was done."""
BROKER_ID_KEY: Final = "millpond-broker-id"
"""As CLUSTER_ID_KEY, for the member that a call is meant for, in decimal (rule N3)."""
OTHER_BROKER_KEY: Final = "millpond-other-broker"
"""As OTHER_CLUSTER_KEY, in the refusal of another member."""
