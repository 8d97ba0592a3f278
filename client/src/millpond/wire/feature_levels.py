"""All feature levels, in order. Each constant is the level from which its description holds.

A cluster rejects metadata commands above its level, and raises the level once all brokers support the next
one. Add new constants at the end, with the value of `FEATURE_LEVEL` unless that level has been released.
`docs/internals/formats.md` lists the level of each release.
"""

from typing import Final

FEATURE_LEVEL: Final = 27
"""The latest feature level that this version supports."""
FEATURE_LEVEL_FIRST: Final = 1
"""The level of a new cluster until it is raised."""
FIRST_RECORDED_LEVEL: Final = 24
"""The first level that data directories record. Releases with a lower level refuse such a directory."""
DEFINITIONS_LEVEL: Final = 23
"""The level that released clients are told, unless a later setting is in use. Their `millpond apply` and
`export` reject a level that they do not know.
"""
EXACT_LEVEL_MAX: Final = 24
"""Like `DEFINITIONS_LEVEL`, for the release that reads the level from `exact_feature_level`."""

REPLICATION_LEVEL: Final = 2
"""A newly registered broker is fenced, and `apply` decides on leaders, ISR and ELR (rules 10 to 15)."""

REPLICAS_LEVEL: Final = 3
"""`SetTopicConfig` may have `replicas`."""
QUEUES_LEVEL: Final = 3
"""Brokers understand each other's requests about work queues."""
LAG_LEVEL: Final = 3
"""Brokers report the lag of consumer groups to each other."""

RECEIPTS_LEVEL: Final = 4
"""The state of work queues has counts, receipts and reopened messages."""
SCHEDULES_LEVEL: Final = 4
"""Messages can be scheduled: older brokers do not know the topic that holds them."""
QUEUE_SETTINGS_LEVEL: Final = 4
"""The metadata have the queue groups of a topic, with their settings."""

LETTERS_LEVEL: Final = 5
"""Dead letters are written in batches, and queues have webhooks."""
ACCESS_LEVEL: Final = 5
"""The metadata have users, tokens and rights."""
TOPIC_SETTINGS_LEVEL: Final = 5
"""Topics can be compacted: older brokers neither know these settings, nor what compaction asks of a replica
(rule 43).
"""

SCHEMAS_LEVEL: Final = 6
"""There are schemas: older brokers do not know the topic that holds them."""
TRANSACTIONS_LEVEL: Final = 6
"""There are transactions: older brokers would expose aborted records."""
REBALANCE_LEVEL: Final = 6
"""Topics can limit the rate at which new replicas catch up."""
RESTORING_LEVEL: Final = 6
"""Topics can be restored: older brokers would let others write to them meanwhile."""

COMPACTION_GUARDS_LEVEL: Final = 7
"""`apply` refuses work queues and new partitions for compacted topics, topics remember that they have grown,
and the time until a record is compacted can be bounded (rule 34).
"""
STAGED_SCHEDULES_LEVEL: Final = 7
"""Transactions can schedule messages: older brokers would produce aborted ones."""
INTERVALS_LEVEL: Final = 7
"""Schedules can have intervals, a time to live for each run, and dates as ids."""
GROUP_BEGINNINGS_LEVEL: Final = 7
"""Groups store their topics' partition counts, so that they read newer partitions from offset 0 (rule G10).
"""

CLOCKS_LEVEL: Final = 8
"""Brokers compare clocks, and one with a wrong clock stops leading (rule 45)."""
LEAVING_LEVEL: Final = 8
"""Brokers can be leaving and forgotten, and can come back with an empty disk."""
OWN_RIGHTS_LEVEL: Final = 8
"""A principal that leaves a tenant loses its rules and roles, and scheduled messages store who has scheduled
them.
"""
REPLICA_FETCH_LEVEL: Final = 8
"""A broker that supports this level serves batches to damaged replicas, whatever the level of its cluster."""
WITHDRAWALS_LEVEL: Final = 8
"""The metadata remember that access was withdrawn, which a restore must not undo."""

DELEGATION_LEVEL: Final = 9
"""Coordinators store what delegated transactions contain (rule 26)."""
LONG_NOTES_LEVEL: Final = 9
"""Notes beside offsets may have over 256 characters: the snapshots of older brokers could not hold them."""
KEY_HASH_LEVEL: Final = 9
"""Topics choose the hash of their keys."""
GROUP_NAMES_LEVEL: Final = 9
"""Any text can name a consumer group, in rules too: older brokers would refuse its members."""
DEVICES_LEVEL: Final = 9
"""Rules can name MQTT topics, gateways can check logins, and there is room for a credential for each of
10,000 devices.
"""
OTHER_KEYS_LEVEL: Final = 9
"""`SetUser` may have `other_keys`."""
NOTES_LEVEL: Final = 9
"""Topics have notes, and choose the hash of their keys."""

KEYS_LEVEL: Final = 10
"""Topics can have a key index, whose reads need leadership confirmations (rule 49)."""
SINGLE_MESSAGES_LEVEL: Final = 10
"""Single messages can be found, cancelled and parked (rules Q14 to Q16)."""
KEPT_ELR_LEVEL: Final = 10
"""The start of a reassignment keeps the ELR (rule 13)."""
SLOTS_LEVEL: Final = 10
"""Brokers grant slots, and park the messages that wait for one (rule Q16)."""
VALUES_LEVEL: Final = 10
"""Brokers can list the values of scheduled messages."""

HOLDERS_LEVEL: Final = 11
"""Queues store their workers (rule Q3), and brokers check growth (rule Q7)."""
DEFERRED_LEVEL: Final = 11
"""The state of a queue can have deferred messages (rule Q17)."""
PATTERNS_LEVEL: Final = 11
"""A group remembers its patterns (rule G10)."""
COMPARISON_LEVEL: Final = 11
"""Logs are compared after an unclean stop (rule 50), a member of the ELR can relieve a leader (rule 51), and
a change of `min_insync` keeps the ELR (rule 13).
"""
GIVING_UP_LEVEL: Final = 11
"""Damaged batches can be given up: older coordinators would not notice (rule 52)."""
IDEMPOTENCY_LEVEL: Final = 11
"""Topics have `idempotency_keys_max`."""
OWNERS_LEVEL: Final = 11
"""`CreateTopic` may have `owner_id`."""
PROPOSERS_LEVEL: Final = 11
"""The number of remembered proposers follows that of the brokers (rule 12)."""
BALANCING_LEVEL: Final = 11
"""The controller can balance the cluster (rule 55)."""
VIEW_LEVEL: Final = 11
"""Rules can allow `view`."""
TIME_LIMIT_LEVEL: Final = 11
"""Queues have `give_up_after`, and store when a message was first delivered."""
SHARES_LEVEL: Final = 11
"""Coordinators hand out shares of a queue's rate."""
GREETINGS_LEVEL: Final = 11
"""Every broker greets its streams, so a client may wait for that (rule N4)."""
TUNNELS_LEVEL: Final = 11
"""Brokers serve tunnels to other members (rule N3)."""
HELD_COMMITS_LEVEL: Final = 11
"""Every coordinator can hold its commits for a backup."""
RATES_LEVEL: Final = 11
"""Brokers know rates by key (rule Q20)."""
BYTES_LEVEL: Final = 11
"""Brokers keep to a worker's credit in bytes."""
GROWTH_LEVEL: Final = 11
"""Brokers check ordered queues before a topic grows (rule Q7)."""
PARKED_LEVEL: Final = 11
"""Brokers say that a message waits at its limit."""
FAIR_LEVEL: Final = 11
"""Queues can take turns among keys."""
FILTER_LEVEL: Final = 11
"""Queues can have a filter."""

LOSSES_LEVEL: Final = 12
"""Leaders and the coordinators of queues tell each other about lost records."""

LEADERSHIP_LEVEL: Final = 13
"""Coordinators store their leader epoch with the numbers they give out."""

POWER_LOSS_LEVEL: Final = 14
"""Partitions have an `unverified_epoch`, and delegated transactions store leader epochs."""

JOBS_LEVEL: Final = 15
"""The leaders of an app's state topic own its jobs."""

CATALOG_LEVEL: Final = 16
"""Owners list and count jobs, and read a history whose head has its parts."""

STEPS_LEVEL: Final = 17
"""Owners store the types and the order of steps, and have channels, new runs and graceful cancellations. This
SDK's commands need it: an earlier owner would drop parts of the steps that it stores.
"""

WAITS_LEVEL: Final = 18
"""A wait is stored with its start, so that a clock that was ahead does not prolong it (rule S5)."""

SAVED_WAITS_LEVEL: Final = 19
"""The state of a queue is read with the time at which its latest wait began (rule S5)."""

DEBEZIUM_LEVEL: Final = 20
"""The names of Debezium's heartbeat topics are not reserved (rule H1)."""

OUTPUT_LEVEL: Final = 21
"""Owners keep the output of jobs."""

ROLES_LEVEL: Final = 22
"""A cluster has a role."""

ISSUERS_LEVEL: Final = 23
"""Brokers accept the JWTs of identity providers (rule A1)."""
LARGE_VALUES_LEVEL: Final = 23
"""Owners keep values of over 900,000 bytes."""

ROWS_LEVEL: Final = 24
"""One replication message carries many partitions (rule 38)."""
MEMBER_HOSTS_LEVEL: Final = 24
"""A consumer group stores the host and process id of each member."""
CLIENT_ID_LEVEL: Final = 24
"""An issuer can have `match_client_id`."""

LOG_CHANGES_LEVEL: Final = 25
"""A heartbeat carries only the log reports that have changed (rule 50)."""

FAIR_BROKERS_LEVEL: Final = 26
"""Bulk traffic takes turns (rule 80), so producers may send larger batches."""

TRIMS_LEVEL: Final = 27
"""The metadata remember how far an operator has trimmed each partition (rule G11)."""
DECLARATIONS_LEVEL: Final = 27
"""A topic remembers the values that its settings have had (rule 81)."""
KEY_SEARCH_LEVEL: Final = 27
"""Leaders tell other brokers whether a partition has keyed records (rule 82)."""
ABANDONED_LEVEL: Final = 27
"""A queue remembers that retention has stopped waiting for it (rule Q12)."""
STARTS_LEVEL: Final = 27
"""A broker records each start in its data directory before it registers (rule 83)."""
KEY_WRITERS_LEVEL: Final = 27
"""A topic remembers whether the SDK or a Kafka client has placed its keys (rule 84)."""
MOVE_THROTTLE_LEVEL: Final = 27
"""A reassignment stores its own throttle, and `catch_up_rate` is only a limit that a user sets (rule 79)."""
