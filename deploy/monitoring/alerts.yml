# Prometheus alerting rules (load with rule_files). They expect one scrape job named "millpond" for all brokers:
#
#   scrape_configs:
#     - job_name: millpond
#       static_configs: [{targets: ["127.0.0.1:7072", "127.0.0.1:7082", "127.0.0.1:7092"]}]
#
# Each description gives the impact and the first steps to take. The runbook has the details under the alert's name.
# In runbook_url, replace `docs/` with the URL where you host the manual.
groups:
  - name: millpond
    rules:
      - alert: MillpondBrokerDown
        expr: up{job="millpond"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#brokers-and-replicas
          summary: Broker {{ $labels.instance }} is not responding
          description: >-
            Other brokers take over its partitions. If another broker fails, writes may be rejected. If its process has
            exited, start it, and check its log to see why. Otherwise it is overloaded, paused or cut off.

      - alert: MillpondNoController
        expr: (sum(millpond_is_controller{job="millpond"}) or vector(0)) < 1
        for: 30s
        labels: {severity: critical}
        annotations:
          runbook_url: docs/operate/runbook.md#brokers-and-replicas
          summary: The cluster has no controller
          description: >-
            Leaders cannot be elected and topics cannot be changed until a majority of the voters are running and can
            reach each other. Start the missing voters, or fix the network between them.

      - alert: MillpondOutOfTouch
        expr: millpond_controller_unheard_seconds > 10
        for: 30s
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#brokers-and-replicas
          summary: Broker {{ $labels.instance }} cannot reach the controller
          description: >-
            Its metadata is {{ $value }} s old. Either the broker is cut off from the network, or the voters have lost
            quorum. Check its peer port, and whether other brokers report the same problem.

      - alert: MillpondPartitionsWithoutLeader
        expr: max by (job) (millpond_partitions_without_leader) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          runbook_url: docs/operate/runbook.md#brokers-and-replicas
          summary: "{{ $value }} partitions have no leader"
          description: >-
            These partitions cannot be read or written. Start the brokers that hold their in-sync replicas.

      - alert: MillpondUnderMinInsync
        expr: sum by (job) (millpond_partitions_under_min_insync) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          runbook_url: docs/operate/runbook.md#brokers-and-replicas
          summary: "{{ $value }} partitions have too few in-sync replicas"
          description: >-
            Writes to these partitions are rejected with NOT_ENOUGH_REPLICAS until enough replicas are back in sync.
            Start the missing brokers.

      - alert: MillpondUnderReplicated
        expr: sum by (job) (millpond_partitions_under_replicated) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#brokers-and-replicas
          summary: "{{ $value }} partitions are under-replicated"
          description: >-
            No records are lost, but these partitions can tolerate fewer failures. Look for a broker that is down, slow
            or still catching up.

      # `changes` counts the scrapes in which the counter increased, so one failure that affects many partitions counts once.
      # Only planned moves and restarts have a `reason`.
      - alert: MillpondReplicaFlapping
        expr: max by (job, replica) (changes(millpond_isr_shrinks_total{reason=""}[30m])) >= 3
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#brokers-and-replicas
          summary: Broker {{ $labels.replica }} keeps falling out of sync
          description: >-
            It dropped out of the in-sync replicas (ISR) at least three times in 30 minutes. Each time, writes stall
            until it is removed from the ISR. Check its network, disk and CPU. `millpond cluster events` shows the
            reasons.

      - alert: MillpondBrokerFenced
        expr: max by (job) (millpond_brokers{state="fenced"}) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#brokers-and-replicas
          summary: "{{ $value }} brokers are fenced"
          description: >-
            The controller is not receiving their heartbeats, so they cannot lead partitions. Start them if they are
            down. Otherwise, check their network connection to the controller.

      - alert: MillpondDiskFull
        expr: millpond_trouble{kind=~"disk_full|disk_reserve"} > 0
        labels: {severity: critical}
        annotations:
          runbook_url: docs/operate/runbook.md#disks
          summary: The disk on {{ $labels.instance }} is full
          description: >-
            Writes to its partitions are rejected with STORAGE_FULL. Reads still work. Free up space or enlarge the
            disk.

      - alert: MillpondDiskLow
        expr: millpond_trouble{kind="disk_low"} > 0
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#disks
          summary: The disk on {{ $labels.instance }} is running out of space
          description: >-
            When only the reserved space is left, the broker will reject new work with STORAGE_FULL. Free up space or
            enlarge the disk.

      - alert: MillpondDiskFillsUp
        expr: predict_linear(millpond_disk_free_bytes[1h], 4 * 3600) < 0
        for: 15m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#disks
          summary: The disk on {{ $labels.instance }} is predicted to be full within four hours
          description: >-
            The prediction is based on the last hour. Once the disk is full, writes to its partitions are rejected with
            STORAGE_FULL. Free up space or enlarge the disk.

      - alert: MillpondStorageTrouble
        expr: millpond_trouble{kind=~"open_files|disk_hangs|log_failed|log_damaged|records_lost|records_set_aside"} > 0
        labels: {severity: critical}
        annotations:
          runbook_url: docs/operate/runbook.md#disks
          summary: "Broker {{ $labels.instance }} has a storage problem: {{ $labels.kind }}"
          description: >-
            Partitions on this broker may be unavailable or missing records. Check the broker log, /readyz or
            `millpond cluster status` for the affected partitions and the cause.

      - alert: MillpondSlowDisk
        expr: millpond_trouble{kind="disk_slow"} > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#disks
          summary: The disk on {{ $labels.instance }} is much slower than the other brokers' disks
          description: >-
            Where possible, its partitions continue without this broker, with one less in-sync replica. Check the
            volume's I/O limits and credits, and what else is using it.

      - alert: MillpondClock
        expr: millpond_trouble{kind="clock"} > 0
        labels: {severity: critical}
        annotations:
          runbook_url: docs/operate/runbook.md#clocks
          summary: The clock on {{ $labels.instance }} is out of sync with the other brokers, or has jumped
          description: >-
            Correct the clock within an hour. One hour after a jump, retention starts using the new time and may delete
            records. The broker log and /readyz show the size of the difference.

      - alert: MillpondAddressUnreachable
        expr: millpond_trouble{kind=~"address_unreachable|peer_unreachable"} > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#brokers-and-replicas
          summary: Broker {{ $labels.instance }} reports that an advertised address is unreachable
          description: >-
            Clients or other brokers may be unable to connect. Check its /readyz to see which address is affected. Then
            correct its broker.advertise, or the other broker's cluster.peer_advertise or firewall.

      - alert: MillpondCertificate
        expr: millpond_trouble{kind="certificate"} > 0
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#brokers-and-replicas
          summary: The certificate on {{ $labels.instance }} expires soon, has expired, or has an unusable replacement
          description: >-
            Clients cannot connect once it has expired. Renew the certificate. The broker log and /readyz show the file
            and the problem.

      - alert: MillpondTokenExpires
        expr: max by (job) (millpond_trouble{kind="token_expires"}) > 0
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#what-runs-out-or-expires
          summary: Some tokens expire within two weeks
          description: >-
            Programs that still use them will be locked out. Find them with `millpond token list` and replace them.

      - alert: MillpondIssuerUnreachable
        expr: max by (job) (millpond_trouble{kind="issuer_unreachable"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#what-runs-out-or-expires
          summary: An identity provider's keys cannot be fetched
          description: >-
            Previously fetched keys still work, but tokens signed with a new key cannot be verified yet. Run
            `millpond issuer list` to see the cause.

      - alert: MillpondClientCertificate
        expr: max by (job) (millpond_trouble{kind="client_certificate"}) > 0
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#what-runs-out-or-expires
          summary: Some client certificates expire within 30 days
          description: >-
            Those clients will be unable to connect. Search the broker logs for `client_certificate_expires` to identify
            them, and renew their certificates.

      - alert: MillpondLimitNear
        expr: max by (job) (millpond_trouble{kind="limit_near"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#what-runs-out-or-expires
          summary: A quota or cluster limit is at least 80% used
          description: >-
            At the limit, requests that would exceed it are rejected. Run `millpond cluster status` to see which limit
            it is, then raise it or delete unused resources.

      - alert: MillpondSyncFailures
        expr: increase(millpond_sync_failures_total[10m]) > 0
        labels: {severity: critical}
        annotations:
          runbook_url: docs/operate/runbook.md#disks
          summary: A disk sync failed on {{ $labels.instance }}
          description: >-
            No record was acknowledged without a successful sync, but the disk may be failing. Check the disk and the
            kernel log before it fails again.

      - alert: MillpondSlowSync
        expr: >-
          histogram_quantile(0.99, sum by (job, instance, le) (rate(millpond_sync_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#disks
          summary: Disk syncs on {{ $labels.instance }} are slow
          description: >-
            The p99 sync time is {{ $value }} s, which delays producers. Move other writers off the disk, or use a
            faster one.

      - alert: MillpondLoopLag
        expr: >-
          histogram_quantile(0.9, sum by (job, instance, le) (rate(millpond_loop_lag_seconds_bucket[5m]))) > 0.25
          or max by (job, instance) (millpond_trouble{kind="overloaded"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#brokers-and-replicas
          summary: Broker {{ $labels.instance }} is overloaded
          description: >-
            Requests and heartbeats are delayed. After three seconds without a heartbeat, the broker is considered dead.
            Find the busiest clients with `millpond cluster clients`, then limit them with `millpond quota set`, or add
            brokers or cores.

      - alert: MillpondUnansweredBytes
        expr: millpond_unanswered_bytes / millpond_unanswered_bytes_max > 0.8
        for: 1m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#disks
          summary: Broker {{ $labels.instance }} is slowing producers down
          description: >-
            Its disk or its followers cannot keep up with producers, so unacknowledged data is above 80% of
            limits.produce_bytes_max. Check for a slow disk or a lagging follower.

      - alert: MillpondGroupLagGrows
        # `delta` alone would keep matching for ten minutes after a group is deleted or its coordinator changes.
        expr: >-
          max by (job, group, topic) (delta(millpond_group_lag_seconds[10m])) > 30
          and max by (job, group, topic) (millpond_group_lag_seconds) > 30
        for: 10m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#groups-queues-and-schedules
          summary: Consumer group {{ $labels.group }} has growing lag on {{ $labels.topic }}
          description: >-
            The group is reading more slowly than producers write, or not at all. If retention deletes records first, it
            will never read them. Start or add consumers, resume the group if it is paused, or delete it if it is
            unused.

      - alert: MillpondGroupBehind
        expr: >-
          max by (job, group, topic) (millpond_group_lag_seconds) > 600
          unless max by (job, group, topic) (delta(millpond_group_lag_seconds[10m])) > 30
        for: 10m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#groups-queues-and-schedules
          summary: Consumer group {{ $labels.group }} is {{ $value }} s behind on {{ $labels.topic }}
          description: >-
            Its lag is not growing, but it has not caught up. Run `millpond group describe` to see which partitions are
            behind, and whether the group is paused. Otherwise add consumers, unless the lag is shrinking.

      - alert: MillpondPartitionStuck
        expr: >-
          max by (job, group, topic) (millpond_group_partition_stuck_seconds) > 60
          unless on (job, group) millpond_group_paused == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#groups-queues-and-schedules
          summary: Consumer group {{ $labels.group }} has been failing on a record of {{ $labels.topic }} for {{ $value }} s
          description: >-
            The record's partition waits. `millpond group describe` shows the record and its error. Fix the cause, or
            run `millpond group skip`.

      - alert: MillpondMembersStuck
        # A restart does not help a member that fails on a record.
        expr: >-
          max by (job, group) (millpond_group_members_stuck) > 0
          unless on (job, group) millpond_group_partition_stuck_seconds
        for: 1m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#groups-queues-and-schedules
          summary: "{{ $value }} members of consumer group {{ $labels.group }} are stuck"
          description: >-
            They are alive and still own their partitions, but are not committing offsets, so lag is growing. Find them
            with `millpond group describe` and restart them.

      - alert: MillpondTaskFailing
        # A failure streak lasts until attempts succeed again, so the alert keeps firing while jobs wait to be retried.
        expr: >-
          sum by (job, app, task) (millpond_attempts_streak_failed) >= 5
          and sum by (job, app, task) (millpond_attempts_streak_failed) > sum by (job, app, task) (millpond_attempts_streak_done)
          and max by (job, app, task) (millpond_attempts_streak_seconds) >= 15
        labels: {severity: critical}
        annotations:
          runbook_url: docs/operate/runbook.md#a-task-keeps-failing
          summary: Task {{ $labels.task }} in app {{ $labels.app }} keeps failing
          description: >-
            {{ $value }} attempts have failed, and jobs may exhaust their retries. Find the latest error in
            `millpond cluster status` or the console. Pause the task's queue if the fix will take a while.

      - alert: MillpondQueueFailing
        expr: >-
          sum by (job, topic, group) (millpond_queue_streak_failed) >= 5
          and sum by (job, topic, group) (millpond_queue_streak_failed) > sum by (job, topic, group) (millpond_queue_streak_done)
          and max by (job, topic, group) (millpond_queue_streak_seconds) >= 15
        labels: {severity: critical}
        annotations:
          runbook_url: docs/operate/runbook.md#a-queue-keeps-failing
          summary: Messages in queue {{ $labels.group }} on {{ $labels.topic }} keep failing
          description: >-
            {{ $value }} attempts have failed, and messages may exhaust their retries. Find the error with
            `millpond queue describe {{ $labels.topic }}` or in the console. Pause the queue if the fix will take a
            while.

      - alert: MillpondDeadLetters
        # `increase` would misfire after a failover, when another broker starts reporting all dead letters so far.
        expr: >-
          sum by (job, topic, group) (millpond_queue_dead_total)
          - (
            sum by (job, topic, group) (millpond_queue_dead_total offset 10m)
            or 0 * sum by (job, topic, group) (millpond_queue_dead_total)
          ) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#groups-queues-and-schedules
          summary: Messages in {{ $labels.topic }} have failed permanently
          description: >-
            Queue {{ $labels.group }} could not process them, so they are now dead letters. See the errors with
            `millpond queue peek {{ $labels.topic }} --state dead`, fix the cause, and redrive them.

      - alert: MillpondQueueFull
        expr: sum by (job, topic, group) (millpond_queue_full) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#groups-queues-and-schedules
          summary: Queue {{ $labels.group }} has stopped delivering new messages in {{ $value }} partitions of {{ $labels.topic }}
          description: >-
            In each of these partitions, 10,000 messages are held by workers or cannot be dead-lettered. Run
            `millpond queue describe {{ $labels.topic }}` to see who holds them. Add partitions, or repair the
            dead-letter topic.

      - alert: MillpondQueueAtDepth
        expr: >-
          sum by (job, topic, group) (millpond_queue_ready + millpond_queue_leased + millpond_queue_waiting)
          >= max by (job, topic, group) (millpond_queue_depth)
          unless sum by (job, topic, group) (millpond_queue_unjudged) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#writes-are-rejected
          summary: Queue {{ $labels.group }} on {{ $labels.topic }} is full and is rejecting new messages
          description: >-
            Its unsettled messages have reached the queue's depth limit, so sends fail with QUEUE_FULL. Add workers, or
            raise the depth.

      - alert: MillpondWritesRefused
        # Disk problems and missing replicas have their own alerts.
        expr: >-
          sum by (job, topic, code)
          (rate(millpond_topic_refused_total{code!~"STORAGE_.*|NOT_ENOUGH_REPLICAS"}[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#writes-are-rejected
          summary: Writes to {{ $labels.topic }} are being rejected with {{ $labels.code }}
          description: >-
            The rejected records are not stored. Check `millpond cluster status` or the console for what this error
            means and how to fix it.

      - alert: MillpondQueueGrows
        expr: >-
          sum by (job, topic, group) (deriv(millpond_queue_ready[15m])) > 0
          and max by (job, topic, group) (millpond_queue_oldest_seconds) > 600
        for: 10m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#groups-queues-and-schedules
          summary: Queue {{ $labels.group }} on {{ $labels.topic }} has a growing backlog
          description: >-
            Workers are not keeping up with producers, and the oldest message has waited over ten minutes. Check the
            workers with `millpond queue describe {{ $labels.topic }}`, and start or add more.

      - alert: MillpondQueueBehind
        expr: >-
          max by (job, topic, group) (millpond_queue_oldest_seconds) > 600
          and sum by (job, topic, group) (millpond_queue_ready - millpond_queue_waiting) > 0
          unless sum by (job, topic, group) (deriv(millpond_queue_ready[15m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#groups-queues-and-schedules
          summary: Queue {{ $labels.group }} on {{ $labels.topic }} is {{ $value }} s behind
          description: >-
            Its backlog is not growing, but messages are waiting a long time. Resume the queue if it is paused.
            Otherwise, start or add workers.

      - alert: MillpondQueueKeysBlocked
        expr: >-
          sum by (job, topic, group) (millpond_queue_blocked_keys) > 0
          and max by (job, topic, group) (millpond_queue_oldest_seconds) > 600
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#keys-are-blocked-or-paused
          summary: Queue {{ $labels.group }} on {{ $labels.topic }} has {{ $value }} blocked keys
          description: >-
            The later messages of these keys are waiting, and the queue's oldest message has waited over ten minutes.
            `millpond queue keys {{ $labels.topic }}` shows what each key waits for.

      - alert: MillpondQueueKeysPaused
        expr: >-
          max by (job, topic, group) (millpond_queue_paused_keys) > 0
          and max by (job, topic, group) (millpond_queue_oldest_seconds) > 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#keys-are-blocked-or-paused
          summary: Queue {{ $labels.group }} on {{ $labels.topic }} has {{ $value }} paused keys
          description: >-
            The queue's oldest message has waited over a day, so a pause may have been forgotten. List the keys with
            `millpond queue keys {{ $labels.topic }} --paused`, and resume or purge them.

      - alert: MillpondQueueUnattended
        expr: >-
          max by (job, topic, group) (millpond_queue_unattended_days) >= 35
          and sum by (job, topic, group) (millpond_queue_ready) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#groups-queues-and-schedules
          summary: Queue {{ $labels.group }} on {{ $labels.topic }} has had no workers for {{ $value }} days
          description: >-
            Its messages fill the disk. After 45 days of cluster uptime, retention deletes them if another queue of the
            topic is in use. Start workers, or delete the queue if it is unused.

      - alert: MillpondQueueMessagesDeleted
        expr: sum by (job, topic, group) (increase(millpond_queue_cut_total[15m])) > 0
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#groups-queues-and-schedules
          summary: Retention deleted messages in {{ $labels.topic }} before queue {{ $labels.group }} finished them
          description: >-
            These messages will not be processed. They outlived the queue's ttl, the topic reached retention_bytes, or
            the queue is unused. Add workers, raise the limit, or delete the unused queue.

      - alert: MillpondDeadLettersExpire
        expr: max by (job) (millpond_trouble{kind="dead_letters_expire"}) > 0
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#what-runs-out-or-expires
          summary: Retention will soon delete dead letters that have not been redriven or purged
          description: >-
            They are over 20 days old and will be deleted after 30 days. Find their topics with
            `millpond cluster status`, then redrive or purge them.

      - alert: MillpondGroupUnattended
        expr: max by (job) (millpond_trouble{kind="group_unattended"}) > 0
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#what-runs-out-or-expires
          summary: Consumer groups without members will soon lose their offsets
          description: >-
            These groups still have unread records. Find them with `millpond cluster status`, then start a consumer or
            delete the group.

      - alert: MillpondSplitKeys
        expr: max by (job) (millpond_trouble{kind="split_keys"}) > 0
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#groups-queues-and-schedules
          summary: Kafka clients and the SDK put the keys of a topic into different partitions
          description: >-
            The records of one key may be read out of order. Find the topics with `millpond cluster status`, then set
            their `key_hash` to that of the Kafka clients.

      - alert: MillpondScheduledLate
        expr: max by (job, topic) (millpond_scheduled_late_seconds) > 60
        for: 1m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#groups-queues-and-schedules
          summary: Scheduled messages for {{ $labels.topic }} are {{ $value }} s late
          description: >-
            They are due but cannot be written to the topic, and will be sent once it accepts writes. Run
            `millpond scheduled list {{ $labels.topic }}` to see the cause, such as a missing leader or a full disk.

      - alert: MillpondTransactionHangs
        expr: max by (job, topic) (millpond_transaction_open_seconds) > 120
        for: 1m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#groups-queues-and-schedules
          summary: An open transaction has blocked consumers of {{ $labels.topic }} for {{ $value }} s
          description: >-
            Consumers cannot read past it until it ends. Find its producer with `millpond transaction list`, then abort
            the transaction or wait for it to time out.

      - alert: MillpondScheduledSetAside
        expr: sum by (job, topic) (millpond_scheduled_set_aside) > 0
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#groups-queues-and-schedules
          summary: Topic {{ $labels.topic }} is rejecting {{ $value }} scheduled messages that are due
          description: >-
            They have been set aside and do not block other messages. Run `millpond scheduled list {{ $labels.topic }}`
            to see why they are rejected, then change the topic's settings or cancel them.

      - alert: MillpondIdempotencyWindowShort
        expr: min by (job, topic) (millpond_idempotency_window_seconds) < 86400
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#idempotency-keys-last-less-than-a-day
          summary: Topic {{ $labels.topic }} remembers idempotency keys for only {{ $value }} s
          description: >-
            A send that is retried after that time creates a duplicate. Usually the fix is to raise the topic's
            `idempotency_keys_max`. The runbook lists other causes.

      - alert: MillpondStandbyBehind
        expr: max by (job) (millpond_standby_moment_age_seconds) > 60
        for: 2m
        labels: {severity: critical}
        annotations:
          runbook_url: docs/operate/runbook.md#a-standby
          summary: The standby's last recovery point is {{ $value }} s old
          description: >-
            Promoting the standby now would lose everything written since then. Run `millpond mirror status` to see what
            is delaying the mirror.

      - alert: MillpondStandbySourceGoneBack
        expr: max by (job) (millpond_standby_source_gone_back) > 0
        labels: {severity: critical}
        annotations:
          runbook_url: docs/operate/runbook.md#a-standby
          summary: The source cluster has lost data that the standby still has
          description: >-
            The mirror has stopped, so the standby is no longer being updated. Either promote the standby or accept the
            data loss. `millpond mirror status` explains how.

      - alert: MillpondStandbyGap
        expr: max by (job) (millpond_standby_gaps) > min by (job) (min_over_time(millpond_standby_gaps[1h]))
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#a-standby
          summary: The source cluster deleted records before they were copied to the standby
          description: >-
            The mirror has skipped them, so they are missing from the standby. `millpond mirror status` lists the
            affected partitions. Increase retention on the source to outlast mirror outages.

      - alert: MillpondPromotionUnfinished
        expr: max by (job) (millpond_cluster_role{role=~"draining|closed|promoting"}) > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          runbook_url: docs/operate/runbook.md#a-standby
          summary: A cluster drain or standby promotion has not finished
          description: >-
            The cluster is not running new jobs and may be rejecting writes. Run `millpond mirror status` for the next
            step.
