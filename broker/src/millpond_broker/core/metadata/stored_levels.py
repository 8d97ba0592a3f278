"""The feature levels of earlier releases at which a metadata command got its effect.

A stored log is replayed with the rules that held when it was written. Each constant is the level from which
its description holds. No broker serves below PREVIOUS_LEVEL.
"""

from typing import Final

FEATURE_LEVEL_FIRST: Final = 1
"""The level at which earlier releases have begun a cluster."""
REPLICATION_LEVEL: Final = 2
"""A newly registered broker is fenced, and `apply` decides on leaders, ISR and ELR (rules 10 to 15)."""
REPLICAS_LEVEL: Final = 3
"""`SetTopicConfig` may have `replicas`."""
QUEUE_SETTINGS_LEVEL: Final = 4
"""The metadata have the queue groups of a topic, with their settings."""
LETTERS_LEVEL: Final = 5
"""Dead letters are written in batches, and queues have webhooks."""
ACCESS_LEVEL: Final = 5
"""The metadata have users, tokens and rights."""
TOPIC_SETTINGS_LEVEL: Final = 5
"""Topics can be compacted (rule 43)."""
SCHEMAS_LEVEL: Final = 6
"""There are schemas, and a topic that holds them."""
REBALANCE_LEVEL: Final = 6
"""Topics can limit the rate at which new replicas catch up."""
RESTORING_LEVEL: Final = 6
"""Topics can be restored."""
COMPACTION_GUARDS_LEVEL: Final = 7
"""`apply` refuses work queues and new partitions for compacted topics, topics remember that they have grown,
and the time until a record is compacted can be bounded (rule 34).
"""
CLOCKS_LEVEL: Final = 8
"""Brokers compare clocks, and one with a wrong clock stops leading (rule 45)."""
LEAVING_LEVEL: Final = 8
"""Brokers can be leaving and forgotten, and can come back with an empty disk."""
OWN_RIGHTS_LEVEL: Final = 8
"""A principal that leaves a tenant loses its rules and roles, and scheduled messages store who has scheduled
them.
"""
WITHDRAWALS_LEVEL: Final = 8
"""The metadata remember that access was withdrawn, which a restore must not undo."""
KEY_HASH_LEVEL: Final = 9
"""Topics choose the hash of their keys."""
GROUP_NAMES_LEVEL: Final = 9
"""Any text can name a consumer group, in rules too."""
DEVICES_LEVEL: Final = 9
"""Rules can name MQTT topics, gateways can check logins, and there is room for a credential for each of
10,000 devices.
"""
OTHER_KEYS_LEVEL: Final = 9
"""`SetUser` may have `other_keys`."""
KEYS_LEVEL: Final = 10
"""Topics can have a key index, whose reads need leadership confirmations (rule 49)."""
KEPT_ELR_LEVEL: Final = 10
"""The start of a reassignment keeps the ELR (rule 13)."""
COMPARISON_LEVEL: Final = 11
"""Logs are compared after an unclean stop (rule 50), a member of the ELR can relieve a leader (rule 51), and
a change of `min_insync` keeps the ELR (rule 13).
"""
IDEMPOTENCY_LEVEL: Final = 11
"""Topics have `idempotency_keys_max`."""
OWNERS_LEVEL: Final = 11
"""`CreateTopic` may have `owner_id`."""
PROPOSERS_LEVEL: Final = 11
"""The number of remembered proposers follows that of the brokers (rule 12)."""
BALANCING_LEVEL: Final = 11
"""The controller can balance the cluster (rule 55)."""
QUEUE_RULES_LEVEL: Final = 11
"""Queues have `fair`, `filter` and `give_up_after`."""
VIEW_LEVEL: Final = 11
"""Rules can allow `view`."""
POWER_LOSS_LEVEL: Final = 14
"""Partitions have an `unverified_epoch`, and delegated transactions store leader epochs."""
DEBEZIUM_LEVEL: Final = 20
"""The names of Debezium's heartbeat topics are not reserved (rule H1)."""
ROLES_LEVEL: Final = 22
"""A cluster has a role."""
ISSUERS_LEVEL: Final = 23
"""Brokers accept the JWTs of identity providers (rule A1)."""
TRIMS_LEVEL: Final = 27
"""The metadata remember how far an operator has trimmed each partition (rule G11)."""
DECLARATIONS_LEVEL: Final = 27
"""A topic remembers the values that its settings have had (rule 81)."""
ABANDONED_LEVEL: Final = 27
"""A queue remembers that retention has stopped waiting for it (rule Q12)."""
STARTS_LEVEL: Final = 27
"""A broker records each start in its data directory before it registers (rule 83)."""
KEY_WRITERS_LEVEL: Final = 27
"""A topic remembers whether the SDK or a Kafka client has placed its keys (rule 84)."""
MOVE_THROTTLE_LEVEL: Final = 27
"""A reassignment stores its own throttle, and `catch_up_rate` is only a limit that a user sets (rule 79)."""
FAIR_ORDER_LEVEL: Final = 27
"""A queue can have both `order` and `fair` (rule Q19)."""
PAUSED_KEYS_LEVEL: Final = 28
"""A queue can have paused keys, and the settings `on_dead` and `depth_per_key`."""
ERASURES_LEVEL: Final = 28
"""The records of keys can be erased (rule E1)."""
