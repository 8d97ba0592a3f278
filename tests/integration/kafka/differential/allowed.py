"""Where the gateway may answer otherwise than Kafka, and why. Any other difference is a fault."""

from __future__ import annotations

from typing import NamedTuple


class Allowed(NamedTuple):
    """`pattern` is a regular expression for `API (the request in words) path: Kafka's value != ours`."""

    pattern: str
    reason: str


ALLOWED = (
    # --- what the gateway has ---
    Allowed(
        r"^ApiVersions .* (api_keys|supported_features|finalized_features)"
        r"|^SaslHandshake ",
        "The manual lists what a gateway offers. It has SASL on every port, and no feature flags of Kafka's.",
    ),
    Allowed(
        r"^DescribeLogDirs .*\.(partition_size|total_bytes|usable_bytes):"
        r"|^Produce .*\(a header that is no UTF-8\)"
        r"|^DescribeTransactions .*\[__consumer_offsets\]",
        "The cluster stores data its own way: in columns, with header names as text, and offsets elsewhere.",
    ),
    Allowed(
        r"^CreateTopics .*\.configs(\[[\w.]+\](\.read_only|\.value|\.config_source)?|): "
        r"|^DescribeConfigs .*\[(max.message.bytes\]\S*value: 1048588|segment.bytes\]\S*value: 1073741824) !="
        r"|^DescribeConfigs .*\.synonyms\[[\w.]+\]: ",
        "The cluster has other settings and defaults, and topics inherit none from Kafka's brokers.",
    ),
    # --- records ---
    Allowed(
        r"^Produce .*\(first again\) .*log_append_time",
        "Kafka tells the time of a repeated batch even if the topic keeps the records' own times.",
    ),
    Allowed(
        r"^OffsetForLeaderEpoch .*\(epoch 5\) .*none != not_leader_or_follower",
        "A gateway may not know of a new leader yet. Kafka's answer would make a client reset its position.",
    ),
    Allowed(
        r"^Fetch .*\(partition .*aborted_transactions: \[\] != None",
        "Beside an error, Kafka sends an empty list or none, depending on the error.",
    ),
    Allowed(
        r"^Produce .*\((an unknown codec|damaged gzip)\) .*error_code: unknown_server_error !=",
        "Kafka has no code of its own for these.",
    ),
    Allowed(
        r"^Produce .*\((a gap|the old epoch|no records|\w+ records than|a record that is cut|a control batch"
        r"|damaged gzip|a producer without|no key).*log_start_offset: \d+ != -1",
        "A batch is refused as a whole, often before its leader sees it, and only with the reason.",
    ),
    # --- transactions ---
    Allowed(
        r"^Produce .*\(a partition that was not added\) .*transaction_abortable != invalid_txn_state",
        "Kafka says the latter before version 11. The new code belongs to a protocol that the gateway lacks.",
    ),
    Allowed(r"^DescribeTransactions .*transaction_start_time_ms", "Each server has its own clock."),
    Allowed(
        r"^DescribeProducers .*\(after three .*\.(coordinator_epoch|last_timestamp|producer_epoch):"
        r"|^Fetch .*\(three transactions .*\.producer_epoch: 0 != [12]$",
        "Partitions know each transaction by an epoch of its own, and do not count markers as writes.",
    ),
    # --- groups ---
    Allowed(
        r"^Heartbeat .*\(a member of an unknown group\) .*!= rebalance_in_progress",
        "The member may come from another gateway, and keeps its partitions if it joins again.",
    ),
    Allowed(r"heartbeat_interval: 0:00:05 !=", "Members ask more often, so that partitions move sooner."),
    Allowed(
        r"^(DescribeGroups .*\(a group without members\)|ListGroups) .*protocol_type:  != consumer"
        r"|^ConsumerGroupHeartbeat .*\(an unknown group\) .*group_id_not_found != unknown_member_id",
        "Brokers do not store whether a group has ever had members. With our code a client joins again.",
    ),
    Allowed(
        r"^DescribeGroups .*\(a group of the other protocol\)",
        "A group can have members of both protocols, so this request shows all.",
    ),
    Allowed(
        r"^OffsetFetch .*\(while it is open\) .*\[1\].error_code: none != unstable_offset_commit",
        "Brokers hold back all offsets of a request while one is in a transaction. Clients ask again.",
    ),
)
