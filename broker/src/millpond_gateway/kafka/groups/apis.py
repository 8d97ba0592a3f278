"""The group APIs and their supported versions, for the table in `kafka.apis`."""

from __future__ import annotations

from typing import Final

from millpond_gateway.kafka.calls import Api
from millpond_gateway.kafka.groups import admin, handlers, offsets
from millpond_gateway.kafka.groups.served_handlers import SERVED_APIS

GROUP_APIS: Final = (
    Api(8, 1, 9, offsets.offset_commit),
    Api(9, 1, 9, offsets.offset_fetch),
    Api(10, 0, 5, handlers.find_coordinator),
    Api(11, 0, 9, handlers.join_group),
    Api(12, 0, 4, handlers.heartbeat),
    Api(13, 0, 5, handlers.leave_group),
    Api(14, 0, 5, handlers.sync_group),
    Api(15, 0, 6, admin.describe_groups),
    Api(16, 0, 5, admin.list_groups),
    Api(42, 0, 2, admin.delete_groups),
    Api(47, 0, 0, admin.offset_delete),
    *SERVED_APIS,
)
