"""Replication on this broker: carries out the decisions of `core/replication` on the logs of `storage`.

One event loop owns everything in this package. Disk operations that may take long, such as syncs and opening
a log, run in other threads, and their results are applied on the event loop. Nothing here depends on gRPC. No
module imports one that imports it, directly or not. Start with `partition`, and then `replica_manager`.

One replica:

    partition               its role, and the paths of an append and of a read
    partition_options       its settings, from those of the broker and the topic
    latest_batches          a leader's last batches, in memory
    push_reader             reads what a leader pushes to its followers
    follower                appends what the leader pushes, and acknowledges it
    deletion                a leader's trims and retention
    deletion_guard          keeps a follower from deleting by another broker's wrong clock
    damage                  what is known of the replica's damage and losses

All replicas of the broker:

    replica_manager         creates, finds and deletes replicas; builds and runs the other parts
    metadata_view           what the metadata says about this broker and its replicas
    roles                   makes a replica lead, follow or stand by
    append_coalescer        lets the small batches of many producers share a write
    active_replicas         the replicas that periodic checks have to visit
    log_maintenance         periodic retention, checkpoints, and retries of failed logs
    idempotency             expires idempotency keys, and bounds their memory
    health_monitor          collects the broker's health problems

Other brokers:

    leader_stream           the streams from followers: responses and pushes
    catch_up                throttles the pushes to replicas that are not in sync
    follower_stream         the streams to leaders
    isr_requests            asks the controller to shrink or expand an ISR, or to end a leadership
    recovered               tells the controller what the logs have after a stop
    confirming              confirms that this broker still leads
    producer_state_fetcher  gets the producer state that a new replica lacks

Work in other threads:

    group_sync              the group commit, which makes appends durable
    background_writer       checkpoints, indexes and deletions that logs have postponed
    log_tasks               opens, truncates, empties, closes and deletes logs
    cleaner                 schedules compaction, which `cleaning_process` runs in a child process
    pace                    lets long reads of logs give way to writes
    stored_indexes          stores key indexes, so that a new leader reads only the end of its log
    cold_reads, preloader   read what is not in the page cache

Bad disks and damaged logs:

    full_disk, disk_stalls  take replicas out of service while the disk is full or stalled
    scrubber                finds damage by reading all logs slowly
    replica_repair          decides what becomes of a replica whose log is damaged or has failed
    segment_repairer        rewrites a damaged segment with batches from other replicas
    last_copies             sets aside (quarantines) records before their last copy is removed

For the services that read:

    follower_reads          reads from a replica that does not lead
    gaps                    shows where records were lost
    lag                     how far a reader is behind
"""
