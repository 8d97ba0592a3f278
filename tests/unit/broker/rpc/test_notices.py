"""Released clients treat a kind of health problem that they do not know as a failure."""

from millpond_broker.core.cluster.health_problems import HealthProblemKind
from millpond_broker.rpc.metadata import _NOTICE_KINDS

KINDS_OF_56B88BBE0 = 24


def test_every_newer_kind_is_sent_in_a_field_that_released_clients_ignore():
    assert len(set(HealthProblemKind) - set(_NOTICE_KINDS)) == KINDS_OF_56B88BBE0
