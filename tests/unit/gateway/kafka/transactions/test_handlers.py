"""What producers are told about offsets in their transactions."""

from kio.schema.errors import ErrorCode

from millpond.errors import Forbidden, OperationTimeout
from millpond_gateway.kafka.transactions.handlers import code_for_offsets


def test_a_slow_cluster_is_a_coordinator_that_is_not_available():
    """As with Kafka. After REQUEST_TIMED_OUT, a session of franz-go fails."""
    late = OperationTimeout(what="the offsets", timeout=5)
    assert code_for_offsets(late) is ErrorCode.coordinator_not_available
    refusal = Forbidden(principal="me", operation="read", resource="group:billing")
    assert code_for_offsets(refusal) is ErrorCode.group_authorization_failed
