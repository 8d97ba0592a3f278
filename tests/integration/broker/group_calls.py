"""Calls to a group's coordinator, without the SDK."""

from __future__ import annotations

import asyncio

import grpc

from millpond.v1 import groups_pb2
from tests.integration.broker.members import Member
from tests.support.raw_client import code_of, detail_of


async def admin(client, method, **request):
    """An answer of the coordinator, or the name of the refusal."""
    message = getattr(groups_pb2, f"{method}Request")(**request)
    try:
        return await client.call("GroupService", method, message)
    except grpc.aio.AioRpcError as error:
        return code_of(detail_of(error))


async def joined(client, group, member_id, *topics, **options):
    """A member that has joined, however long its coordinator takes to be ready."""
    async with asyncio.timeout(20):
        while True:
            member = Member(client.channel, group, member_id)
            try:
                await member.join(*topics, **options)
            except grpc.aio.AioRpcError as error:
                if code_of(detail_of(error)) != "COORDINATOR_LOADING":
                    raise
                await asyncio.sleep(0.05)
            else:
                return member
