"""The `message` of each log event that can be a warning or an error, by event name.

A message is one sentence that tells an operator what happened, and what follows from it. The event's fields
have the details, and docs/reference/log-events.md says what to do. An event that passes its own `message`
needs no entry. `tests/architecture/test_log_messages.py` finds missing and stale entries.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

MESSAGES: Final[Mapping[str, str]] = {
    # The process
    "event_not_recorded": "A consumer group was changed, but `cluster events` may not list the change.",
    "failed": "The broker is exiting because of an unexpected error.",
    "few_connections": "The open file limit restricts how many clients can connect; raise it with ulimit -n.",
    "not_protected": "A port that other machines can reach lacks authentication or encryption.",
    "not_ready": "The broker is no longer ready to serve clients.",
    "not_registered_yet": "The broker cannot register with the cluster yet; it keeps trying.",
    "streams_left": "Some client streams did not finish within the stop timeout, so the broker stops without"
    " them.",
    "trouble": "The broker has detected a health problem, which the reason field describes.",
    # Internal errors
    "call_failed": "An internal error failed a client's request.",
    "coordinator_failed": "A coordinator failed with an internal error and is restarting.",
    "delivery_failed": "An internal error interrupted a queue's deliveries from this partition.",
    "history_not_sampled": "An internal error left a gap in the last hour's statistics.",
    "http_failed": "An internal error closed a connection to the metrics and health port.",
    "http_route_failed": "An internal error failed a request for metrics or health.",
    "lag_not_measured": "An internal error interrupted the measurement of consumer lag; the broker retries.",
    "peer_link_failed": "An internal error interrupted the link to another broker; it is retried.",
    "peer_stream_failed": "An internal error closed a stream between this broker and another.",
    "question_failed": "An internal error failed another broker's request.",
    "subscription_failed": "An internal error closed the stream that sends metadata to another broker.",
    "webhook_ended": "An internal error interrupted a queue's dead-letter webhook, so a notification was"
    " dropped.",
    # Security
    "access_refused": "A request was rejected because the caller lacks permission.",
    "admin_token_not_written": "The admin token could not be stored.",
    "admin_token_waits": "The admin token cannot be created yet; the broker keeps trying.",
    "caller_refused": "A client was rejected because it could not be authenticated.",
    "certificate_not_replaced": "The new TLS certificate is unusable, so the old one remains in use.",
    "client_certificate_expires": "A client's certificate expires soon, after which it cannot connect.",
    "issuer_not_reached": "The signing keys of a token issuer could not be fetched, so tokens with new keys"
    " are rejected.",
    "quota_nearly_used": "A quota is nearly used up.",
    "quota_used_up": "A quota is used up, so requests that need more of it are rejected.",
    "secret_file_readable_by_others": "Other users of this machine can access the cluster's secret file.",
    "token_expires_soon": "A token expires soon, after which its clients are rejected.",
    # Cluster membership
    "disk_replaced": "A broker is rejoining with an empty disk, so the cluster has forgotten its old"
    " replicas.",
    "feature_level_not_recorded": "The new feature level could not be written to the data directory; the"
    " broker retries.",
    "founding_refused": "Another broker asked this one to join as a voter, but the request does not list"
    " this broker.",
    "not_all_led": "The broker is starting although some partitions that only it stores have no leader yet.",
    "not_controlled": "The controller could not commit a metadata change, and will retry if it is still"
    " needed.",
    "not_left_in_order": "The broker is stopping without a confirmed leadership handover, so clients may see"
    " a failover.",
    "replicas_still_behind": "The broker is stopping before other replicas have caught up, so some"
    " partitions may reject acks=all writes.",
    "cluster_moving": "Most voters have new addresses, so this broker no longer uses the earlier ones.",
    "cluster_move_waits": "This broker is waiting until a majority of the voters can reach each other, and"
    " this broker, at the listed addresses.",
    "taken_over": "This broker has taken over the cluster and now runs it alone.",
    "vote_not_regained": "This broker could not become a voter again after losing its disk; it retries.",
    # Metadata
    "bad_message_of_voter": "A malformed Raft message from another voter was ignored.",
    "metadata_disk_full": "The disk is full, so this voter cannot store metadata changes.",
    "metadata_journal_cut": "An incomplete write was truncated from the end of the metadata log, as is usual"
    " after a crash.",
    "metadata_log_failed": "The broker is exiting because it cannot write its metadata log.",
    "metadata_not_compacted": "A metadata snapshot could not be written, so the metadata log grows until a"
    " retry succeeds.",
    "metadata_snapshots_damaged": "A corrupt metadata snapshot was found at startup, but was not needed.",
    "metadata_voter_failed": "The broker is exiting because its Raft voter failed.",
    "metadata_voter_hangs": "The Raft voter did not shut down in time, probably because the disk hangs.",
    "not_proposed": "Another broker failed to process a forwarded metadata change, so its outcome is"
    " unknown.",
    "not_retired": "This broker is no longer a voter, but could not record that on its disk; it retries.",
    "snapshot_refused": "A metadata snapshot from another voter was rejected because it is corrupt or from a"
    " newer version.",
    "snapshot_too_large": "The metadata snapshot is too large to send, so another voter cannot catch up.",
    # Connections between brokers
    "name_not_resolved": "DNS returned no addresses for cluster.discovery, so the last known addresses"
    " remain in use.",
    "peer_broken_off": "This broker closed the Raft link from another voter, which has to reconnect.",
    "peer_lost": "The Raft link to another voter was lost; this broker reconnects.",
    "peer_not_reached": "Another voter is unreachable or rejects this broker; this broker keeps trying.",
    "peer_refused": "An incoming Raft connection was rejected.",
    "peer_stream_ended": "A stream from another broker was closed.",
    "peer_stream_refused": "An incoming connection on the inter-broker port was rejected.",
    # Replication
    "credit_refused": "A follower sent invalid flow control credit, so its replication stream was closed.",
    "deletion_not_followed": "This replica keeps records that the leader deleted by age, because they have"
    " not expired by this broker's clock.",
    "election_in_doubt": "A partition's new leader may be missing acknowledged records.",
    "follower_message_refused": "A follower sent an unexpected type of message, so its replication stream"
    " was closed.",
    "follower_refused": "A replication stream was closed because the follower did not identify itself"
    " correctly.",
    "follower_stopped": "This replica stopped copying from its leader, because its log is damaged or"
    " inconsistent with the leader's.",
    "log_emptied": "This replica cannot continue from its current log, so it is emptied and copied again"
    " from the leader.",
    "lost_bytes_unreported": "This replica has lost data and no other in-sync replica remains, so it gives"
    " up the partition.",
    "not_elected": "This broker could not resume leading offline partitions after their logs recovered; it"
    " retries.",
    "not_given_up": "This broker could not hand over partitions that it cannot serve; it retries.",
    "not_pushed": "The leader could not read records to send to a follower; it retries.",
    "push_refused": "A batch from the leader was corrupt or from a newer version, so this replica requests"
    " it again.",
    "records_set_aside": "This replica had records that the leader lacks, and saved them to a file before"
    " removing them.",
    "replica_not_written": "This replica could not apply the leader's changes to its log, so it falls"
    " behind.",
    "statement_refused": "A follower reported its position under another identity, so its replication stream"
    " was closed.",
    "stepped_aside": "This replica cannot write, so it leaves the in-sync replicas to let the others"
    " continue.",
    # Storage
    "asides_not_removed": "Leftover files from a log repair could not be removed; the broker retries.",
    "cleaning_not_removed": "Temporary files from log compaction could not be removed; the next start"
    " removes them.",
    "damage_found": "The background scan found corruption in a log, which the broker tries to repair from"
    " other replicas.",
    "disk_hangs": "A disk sync is not finishing, so this broker hands over leadership where another replica"
    " can take it.",
    "disk_hangs_no_more": "The disk that was hanging completes syncs again.",
    "inventory_not_closed": "The list of local logs could not be updated at shutdown, so the next start"
    " treats it as outdated.",
    "inventory_not_written": "The list of local logs, which is used to detect missing files, could not be"
    " written.",
    "journal_damaged": "A journal file was corrupt or missing at startup, so this broker may lack recent"
    " records.",
    "journal_ends_not_written": "The journal's sync positions, which are used to detect damage, could not be"
    " written; the broker retries.",
    "journal_not_written_back": "Records in the journal could not be synced to their logs, so the journal"
    " keeps them for a retry.",
    "key_index_held_up": "Background work on a partition's key index failed; the broker retries.",
    "key_index_not_stored": "A partition's key index could not be saved, so it takes longer to load next"
    " time.",
    "log_failed": "A disk operation failed, so this replica is out of service until its log can be reopened.",
    "log_incomplete": "A log is shorter than this broker last recorded, so files or records are missing.",
    "log_mended": "A corrupt log segment was replaced with a repaired one.",
    "log_not_closed": "A log could not be closed cleanly, so the next start recovers it as after a crash.",
    "log_not_removed": "The files of a deleted or moved replica could not be removed; the next start"
    " retries.",
    "log_recovered": "An incomplete write or corruption was found while a log was opened; the former is"
    " usual after a crash.",
    "log_reopened": "A log was reopened after a disk failure.",
    "log_was_removed": "The files of a log were removed while the broker was using them.",
    "log_work_failed": "A log could not be opened, truncated or repaired, so this replica is out of service.",
    "no_checkpoint": "A log's checkpoint or other bookkeeping file could not be written.",
    "not_cleaned": "Log compaction failed for a partition; the broker retries.",
    "not_lent": "This broker could not read the records that another replica requested to repair its corrupt"
    " log.",
    "not_mended": "A corrupt log could not be repaired this time.",
    "not_redated": "File times written under a wrong clock could not be corrected, so retention may delete"
    " those records early.",
    "not_retained": "Retention could not be applied to a partition, so old records stay on disk for now.",
    "records_lost": "The records in this offset range are permanently lost, and consumers skip them.",
    # Producers, groups, queues and schedules
    "dead_letter_waits": "A dead letter could not be written to the dead-letter topic yet.",
    "idempotency_window_short": "A topic is evicting idempotency keys early, so a late retry may be stored"
    " twice.",
    "keys_unreadable": "A queue cannot decode a batch, so it applies no filter to those messages, and an"
    " order by key becomes strict.",
    "member_stuck": "A consumer group member has unread records, but is not making progress.",
    "messages_cut": "Messages were deleted from a partition before this queue had finished them.",
    "messages_lost": "A queue is skipping messages whose records were lost.",
    "messages_missed": "Messages were deleted before this queue was created, so it never receives them.",
    "not_loaded": "A coordinator cannot read its stored state, so its requests fail until it can.",
    "producers_forgotten": "Too many producers wrote to a partition to track them all, so a late retry may"
    " be stored twice.",
    "queue_state_lost": "A queue's coordinator lost message outcomes, so the affected messages are delivered"
    " again.",
    "schedule_corrected": "A recurring schedule's next run was too far ahead, probably from a wrong clock,"
    " and was corrected.",
    "scheduled_set_aside": "Scheduled messages are due, but wait because their topic cannot accept them.",
    "topic_not_created": "An internal topic could not be created; the next request that needs it retries.",
    "webhook_given_up": "A queue's dead-letter webhook failed on every attempt, so the notification was"
    " dropped.",
}
