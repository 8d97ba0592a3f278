"""Members of a group that speak Kafka's protocol by hand."""

import struct
from datetime import timedelta

from kio.schema.errors import ErrorCode

from millpond_gateway.kafka.apis import APIS
from tests.integration.kafka.raw import RawClient, part

COMMIT, FETCH, FIND, JOIN, HEARTBEAT, LEAVE, SYNC, DESCRIBE, LIST, DELETE = (
    8,
    9,
    10,
    11,
    12,
    13,
    14,
    15,
    16,
    42,
)
OK = ErrorCode.none
SUBSCRIPTION = struct.pack(">hih", 0, 1, 6) + b"orders" + struct.pack(">i", -1)


class Member:
    """One client of a group."""

    def __init__(self, client, group, age=0):
        """`age`: how many versions it is behind the newest that the gateway speaks."""
        self.client = client
        self.group = group
        self.age = age
        self.id = ""
        self.generation = -1

    def version(self, key):
        return max(APIS[key].lowest, APIS[key].highest - self.age)

    def ask(self, key, name, **fields):
        known = {
            "group_id": self.group,
            "member_id": self.id,
            "generation_id": self.generation,
            "generation_id_or_member_epoch": self.generation,
            "group_instance_id": None,
        }
        return self.client.ask(key, self.version(key), name, **known | fields)

    def join(self, session_s=10, name="range", metadata=SUBSCRIPTION, **fields):
        protocol = part(JOIN, self.version(JOIN), "JoinGroupRequestProtocol", name=name, metadata=metadata)
        known = {
            "session_timeout": timedelta(seconds=session_s),
            "rebalance_timeout": timedelta(seconds=20),
            "protocol_type": "consumer",
            "protocols": (protocol,),
        }
        answer = self.ask(JOIN, "JoinGroup", **known | fields)
        if answer.error_code is ErrorCode.member_id_required:
            self.id = answer.member_id
            answer = self.ask(JOIN, "JoinGroup", **known | fields)
        if answer.error_code is OK:
            self.id, self.generation = answer.member_id, answer.generation_id
        return answer

    def sync(self, assignment=b"mine"):
        mine = part(
            SYNC, self.version(SYNC), "SyncGroupRequestAssignment", member_id=self.id, assignment=assignment
        )
        return self.ask(
            SYNC, "SyncGroup", protocol_type="consumer", protocol_name="range", assignments=(mine,)
        )

    def heartbeat(self):
        return self.ask(HEARTBEAT, "Heartbeat").error_code

    def commit(self, topic, offset=0, partition=0, note="", **fields):
        version = self.version(COMMIT)
        row = part(
            COMMIT,
            version,
            "OffsetCommitRequestPartition",
            partition_index=partition,
            committed_offset=offset,
            committed_leader_epoch=-1,
            commit_timestamp=-1,
            committed_metadata=note,
        )
        topics = (part(COMMIT, version, "OffsetCommitRequestTopic", name=topic, partitions=(row,)),)
        answer = self.ask(COMMIT, "OffsetCommit", topics=topics, retention_time=timedelta(-1), **fields)
        return answer.topics[0].partitions[0].error_code

    def committed(self, topic):
        version = self.version(FETCH)
        if version < 8:
            wanted = part(FETCH, version, "OffsetFetchRequestTopic", name=topic, partition_indexes=(0,))
            found = self.ask(FETCH, "OffsetFetch", topics=(wanted,), require_stable=True)
        else:
            wanted = part(FETCH, version, "OffsetFetchRequestTopics", name=topic, partition_indexes=(0,))
            group = part(FETCH, version, "OffsetFetchRequestGroup", group_id=self.group, topics=(wanted,))
            (found,) = self.ask(FETCH, "OffsetFetch", groups=(group,), require_stable=True).groups
        (row,) = found.topics[0].partitions
        assert row.error_code is OK
        return row.committed_offset, row.metadata

    def leave(self):
        if self.version(LEAVE) < 3:
            return self.ask(LEAVE, "LeaveGroup").error_code
        identity = part(
            LEAVE, self.version(LEAVE), "MemberIdentity", member_id=self.id, group_instance_id=None
        )
        return self.ask(LEAVE, "LeaveGroup", members=(identity,)).members[0].error_code

    def described(self):
        (found,) = self.ask(
            DESCRIBE, "DescribeGroups", groups=(self.group,), include_authorized_operations=False
        ).groups
        return found


def coordinator_of(gateways, group):
    """The address of the gateway that has a group."""
    with RawClient(gateways[0]) as client:
        answer = client.ask(FIND, 4, "FindCoordinator", key_type=0, coordinator_keys=(group,))
    (found,) = answer.coordinators
    return f"{found.host}:{found.port}" if found.error_code is OK else gateways[0]
