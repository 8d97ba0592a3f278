"""A JWT ends while the Kafka gateway handles a request."""

import math
import struct
from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from millpond.errors import ClientClosed
from millpond.gateways import SharedToken
from millpond_gateway.kafka.calls import Api, Caller, DeferredAnswer
from millpond_gateway.kafka.connection import Connection
from millpond_gateway.kafka.gateway import Gateway, Options
from millpond_gateway.shared.budget import Budget
from millpond_gateway.shared.credential import Credential
from millpond_gateway.shared.tasks import Background
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

LIST_GROUPS = 16
REQUEST = struct.pack(">hhih", LIST_GROUPS, 0, 7, 0)
UNKNOWN_SERVER_ERROR = struct.pack(">iihi", 10, 7, -1, 0)


@pytest.mark.parametrize("is_deferred", [False, True], ids=["immediate", "deferred"])
@pytest.mark.parametrize("has_ended", [True, False], ids=["ended", "valid"])
async def test_a_failed_request_closes_the_connection_if_its_jwt_has_ended(has_ended, is_deferred):
    """Kafka clients treat UNKNOWN_SERVER_ERROR as fatal, but authenticate again after a disconnect."""
    cluster = SimpleNamespace(is_refused=False, share=None)

    async def fail():
        cluster.is_refused = has_ended  # `Cluster` sets this, and then closes its client under the request
        raise ClientClosed(what="client")

    async def handle(_call):
        return DeferredAnswer(fail()) if is_deferred else await fail()

    clusters = SimpleNamespace(use=lambda _: nullcontext(cluster), refuses_anonymous=False)
    link = Mock()
    async with Background() as background:
        clusters.background = background
        gateway = Gateway(Options(), clusters, None, None, Budget())
        caller = Caller(gateway, "127.0.0.1", ("127.0.0.1", 9092), is_encrypted=False)
        caller.use_credential(Credential(shared=SharedToken("ada", "jwt", math.inf)))
        connection = Connection(link, caller, {LIST_GROUPS: Api(LIST_GROUPS, 0, 0, handle)})
        connection.received(REQUEST)
        await until(lambda: link.write.called or link.close.called)
        connection.lost()

    responses = [call.args[0] for call in link.write.call_args_list]
    assert responses == ([] if has_ended else [UNKNOWN_SERVER_ERROR])
    assert link.close.called is has_ended
