"""The gRPC metadata by which a call names the cluster that it is meant for, and by which a broker of another
cluster refuses the call (rule N1).

The SDK's `_transport/connection/channel.py` sends the ids, and the broker's `rpc/interceptor.py` checks them.
"""

from typing import Final

CLUSTER_ID_KEY: Final = "millpond-cluster-id"
"""Key in the metadata of a call. The value is the id in lower-case hexadecimal. It is optional."""
OTHER_CLUSTER_KEY: Final = "millpond-other-cluster"
"""Key in the trailing metadata of the refusal, whose status is UNAVAILABLE. Nothing was done."""
BROKER_ID_KEY: Final = "millpond-broker-id"
"""As CLUSTER_ID_KEY, but for the id of the broker that a call is meant for, in decimal (rule N3)."""
OTHER_BROKER_KEY: Final = "millpond-other-broker"
"""As OTHER_CLUSTER_KEY, but for the refusal by another broker of the same cluster."""
