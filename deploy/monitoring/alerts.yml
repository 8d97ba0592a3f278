# Alerts for Prometheus (rule_files). They expect the brokers as targets of one job named "millpond":
#
#   scrape_configs:
#     - job_name: millpond
#       static_configs: [{targets: ["127.0.0.1:7072", "127.0.0.1:7082", "127.0.0.1:7092"]}]
#
# Each description says what is affected. What to do is in the runbook, by the alert's name: replace `docs/` in
# runbook_url by where your people read it.
groups:
  - name: millpond
    rules:
      - alert: MillpondBrokerDown
        expr: up{job="millpond"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#brokers-and-replicas
          summary: "{{ $labels.instance }} does not answer"
          description: Other brokers lead its partitions now. If one more broker fails, records may be refused.

      - alert: MillpondNoController
        expr: (sum(millpond_is_controller{job="millpond"}) or vector(0)) < 1
        for: 30s
        labels: {severity: critical}
        annotations:
          runbook_url: docs/operate/runbook.md#brokers-and-replicas
          summary: No broker controls the cluster
          description: Leaders and topics cannot change until more than half of the voters run and reach each other.

      - alert: MillpondOutOfTouch
        expr: millpond_controller_unheard_seconds > 10
        for: 30s
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#brokers-and-replicas
          summary: "{{ $labels.instance }} has no contact with the controller"
          description: It is cut off, or no majority of the voters is running. Its metadata are {{ $value }} s old.

      - alert: MillpondPartitionsWithoutLeader
        expr: max by (job) (millpond_partitions_without_leader) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          runbook_url: docs/operate/runbook.md#brokers-and-replicas
          summary: "{{ $value }} partitions have no leader"
          description: They can be neither written nor read. Start the brokers that hold their in-sync replicas.

      - alert: MillpondUnderMinInsync
        expr: sum by (job) (millpond_partitions_under_min_insync) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          runbook_url: docs/operate/runbook.md#brokers-and-replicas
          summary: "{{ $value }} partitions have too few replicas in sync"
          description: They refuse records with NOT_ENOUGH_REPLICAS until enough replicas are in sync again.

      - alert: MillpondUnderReplicated
        expr: sum by (job) (millpond_partitions_under_replicated) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#brokers-and-replicas
          summary: "{{ $value }} partitions are under-replicated"
          description: No records are lost, but fewer failures can be tolerated. A broker is down, slow or catching up.

      # `changes` counts the scrapes in which a counter rose, so one failure of many partitions counts once.
      - alert: MillpondReplicaFlapping
        expr: max by (job, replica) (changes(millpond_isr_shrinks_total[30m])) >= 3
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#brokers-and-replicas
          summary: Broker {{ $labels.replica }} keeps leaving and rejoining ISRs
          description: It fell out of sync at least three times in 30 minutes. Writes pause each time until it is removed.

      - alert: MillpondThrottleLeft
        expr: max by (job) (millpond_topics_throttled) > 0 and sum by (job) (millpond_partitions_moving) == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#brokers-and-replicas
          summary: "{{ $value }} topics catch up slowly, and nothing is being moved"
          description: A rebalance with --throttle was interrupted. Replicas that were away take longer to return.

      - alert: MillpondBrokerFenced
        expr: max by (job) (millpond_brokers{state="fenced"}) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#brokers-and-replicas
          summary: "{{ $value }} brokers are fenced"
          description: They are not running, or the controller receives no heartbeats from them.

      - alert: MillpondDiskFull
        expr: millpond_trouble{kind=~"disk_full|disk_reserve"} > 0
        labels: {severity: critical}
        annotations:
          runbook_url: docs/operate/runbook.md#disks
          summary: The disk of {{ $labels.instance }} is full
          description: Its partitions refuse records with STORAGE_FULL until there is space. Records can still be read.

      - alert: MillpondDiskLow
        expr: millpond_trouble{kind="disk_low"} > 0
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#disks
          summary: The disk of {{ $labels.instance }} is running out of space
          description: Once only its reserve is free, the broker refuses new work with STORAGE_FULL.

      - alert: MillpondDiskFillsUp
        expr: predict_linear(millpond_disk_free_bytes[1h], 4 * 3600) < 0
        for: 15m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#disks
          summary: The disk of {{ $labels.instance }} is full within four hours
          description: If it goes on like in the last hour. Its partitions then refuse records with STORAGE_FULL.

      - alert: MillpondStorageTrouble
        expr: millpond_trouble{kind=~"open_files|disk_hangs|log_failed|log_damaged|records_lost|records_set_aside"} > 0
        labels: {severity: critical}
        annotations:
          runbook_url: docs/operate/runbook.md#disks
          summary: "{{ $labels.instance }} has a problem with its disk or its logs: {{ $labels.kind }}"
          description: Its log, /readyz and `millpond cluster status` name the affected partitions and the reason.

      - alert: MillpondSlowDisk
        expr: millpond_trouble{kind="disk_slow"} > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#disks
          summary: The disk of {{ $labels.instance }} is far slower than those of the other brokers
          description: Its partitions go on without it where they can, with one copy less in sync.

      - alert: MillpondClock
        expr: millpond_trouble{kind="clock"} > 0
        labels: {severity: critical}
        annotations:
          runbook_url: docs/operate/runbook.md#clocks
          summary: The clock of {{ $labels.instance }} disagrees with the other brokers, or has jumped
          description: Its log and /readyz say by how much. An hour after a jump, retention goes by the new time.

      - alert: MillpondAddressUnreachable
        expr: millpond_trouble{kind=~"address_unreachable|peer_unreachable"} > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#brokers-and-replicas
          summary: "{{ $labels.instance }} reports that an advertised address cannot be reached"
          description: Its /readyz says whose. Correct broker.advertise, or the other broker's cluster.peer_advertise or firewall.

      - alert: MillpondCertificate
        expr: millpond_trouble{kind="certificate"} > 0
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#brokers-and-replicas
          summary: The certificate of {{ $labels.instance }} expires soon, has expired, or cannot be replaced
          description: Its log and /readyz name the file and the reason. Once it has expired, no client connects.

      - alert: MillpondTokenExpires
        expr: max by (job) (millpond_trouble{kind="token_expires"}) > 0
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#what-runs-out-or-expires
          summary: Tokens expire within two weeks
          description: Programs that still use them are then locked out. `millpond token list` has the dates.

      - alert: MillpondIssuerUnreachable
        expr: max by (job) (millpond_trouble{kind="issuer_unreachable"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#what-runs-out-or-expires
          summary: The keys of an identity provider cannot be fetched
          description: Earlier keys stay in use, but tokens with a new key have to wait. `millpond issuer list` has the reason.

      - alert: MillpondClientCertificate
        expr: max by (job) (millpond_trouble{kind="client_certificate"}) > 0
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#what-runs-out-or-expires
          summary: Certificates of clients expire within 30 days
          description: Those clients then cannot connect. The brokers' logs name them in `client_certificate_expires`.

      - alert: MillpondLimitNear
        expr: max by (job) (millpond_trouble{kind="limit_near"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#what-runs-out-or-expires
          summary: A quota, or a limit of the cluster, is used to 80 % or more
          description: At the limit, what would add to it is refused. `millpond cluster status` names it.

      - alert: MillpondSyncFailures
        expr: increase(millpond_sync_failures_total[10m]) > 0
        labels: {severity: critical}
        annotations:
          runbook_url: docs/operate/runbook.md#disks
          summary: The disk of {{ $labels.instance }} failed to sync
          description: No record was acknowledged without a successful sync. Check the disk before it fails again.

      - alert: MillpondSlowSync
        expr: >-
          histogram_quantile(0.99, sum by (job, instance, le) (rate(millpond_sync_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#disks
          summary: The disk of {{ $labels.instance }} is slow
          description: One sync in a hundred takes more than {{ $value }} s, which delays producers.

      - alert: MillpondLoopLag
        expr: >-
          histogram_quantile(0.9, sum by (job, instance, le) (rate(millpond_loop_lag_seconds_bucket[5m]))) > 0.25
          or max by (job, instance) (millpond_trouble{kind="overloaded"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#brokers-and-replicas
          summary: "{{ $labels.instance }} is overloaded"
          description: >-
            Requests and heartbeats are delayed. After three seconds the broker is considered dead.
            `millpond cluster clients` lists the busiest clients.

      - alert: MillpondUnansweredBytes
        expr: millpond_unanswered_bytes / millpond_unanswered_bytes_max > 0.8
        for: 1m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#disks
          summary: "{{ $labels.instance }} is slowing producers down"
          description: Its disk or its followers are slower than the producers (limits.produce_bytes_max).

      - alert: MillpondGroupLagGrows
        # `delta` alone goes on for ten minutes after a group was deleted, or its coordinator has changed.
        expr: >-
          max by (job, group, topic) (delta(millpond_group_lag_seconds[10m])) > 30
          and max by (job, group, topic) (millpond_group_lag_seconds) > 30
        for: 10m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#groups-queues-and-schedules
          summary: Group {{ $labels.group }} falls further and further behind in {{ $labels.topic }}
          description: It reads less than producers send, or nothing. Records that retention deletes first are never read.

      - alert: MillpondGroupBehind
        expr: >-
          max by (job, group, topic) (millpond_group_lag_seconds) > 600
          unless max by (job, group, topic) (delta(millpond_group_lag_seconds[10m])) > 30
        for: 10m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#groups-queues-and-schedules
          summary: Group {{ $labels.group }} is {{ $value }} s behind in {{ $labels.topic }}
          description: Its lag is not growing, but it has not caught up. `millpond group describe` shows the partitions.

      - alert: MillpondMembersStuck
        expr: max by (job, group) (millpond_group_members_stuck) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#groups-queues-and-schedules
          summary: "{{ $value }} members of group {{ $labels.group }} make no progress"
          description: They are alive and keep their partitions, but commit nothing. `millpond group describe` names them.

      - alert: MillpondTaskFailing
        # A streak lasts until attempts succeed again, so the alert stays while jobs wait for their next retry.
        expr: >-
          sum by (job, app, task) (millpond_attempts_streak_failed) >= 5
          and sum by (job, app, task) (millpond_attempts_streak_failed) > sum by (job, app, task) (millpond_attempts_streak_done)
          and max by (job, app, task) (millpond_attempts_streak_seconds) >= 15
        labels: {severity: critical}
        annotations:
          runbook_url: docs/operate/runbook.md#a-task-keeps-failing
          summary: Task {{ $labels.task }} of app {{ $labels.app }} keeps failing
          description: "{{ $value }} attempts have failed. `millpond cluster status` and the console have the latest error."

      - alert: MillpondQueueFailing
        expr: >-
          sum by (job, topic, group) (millpond_queue_streak_failed) >= 5
          and sum by (job, topic, group) (millpond_queue_streak_failed) > sum by (job, topic, group) (millpond_queue_streak_done)
          and max by (job, topic, group) (millpond_queue_streak_seconds) >= 15
        labels: {severity: critical}
        annotations:
          runbook_url: docs/operate/runbook.md#a-queue-keeps-failing
          summary: Queue {{ $labels.group }} on {{ $labels.topic }} keeps failing
          description: "{{ $value }} attempts have failed. `millpond queue describe {{ $labels.topic }}` and the console have the error."

      - alert: MillpondDeadLetters
        # Not `increase`: after a fail-over, another broker tells of all that have died so far.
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
          summary: Messages of {{ $labels.topic }} have failed for good
          description: >-
            Group {{ $labels.group }} could not handle them. `millpond queue peek {{ $labels.topic }} --state dead` has
            the reasons.

      - alert: MillpondQueueFull
        expr: sum by (job, topic, group) (millpond_queue_full) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#groups-queues-and-schedules
          summary: Group {{ $labels.group }} begins nothing new in {{ $value }} partitions of {{ $labels.topic }}
          description: >-
            10,000 of their messages are with workers, or cannot be stored as dead letters.
            `millpond queue describe {{ $labels.topic }}` shows who holds them.

      - alert: MillpondQueueAtDepth
        expr: >-
          sum by (job, topic, group) (millpond_queue_ready + millpond_queue_leased + millpond_queue_waiting)
          >= max by (job, topic, group) (millpond_queue_depth)
          unless sum by (job, topic, group) (millpond_queue_unjudged) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#writes-are-rejected
          summary: The queue {{ $labels.group }} on {{ $labels.topic }} is full, and refuses new messages
          description: It has as many unsettled messages as its depth allows. Add workers, or raise the depth.

      - alert: MillpondWritesRefused
        # Disks and missing replicas have alerts of their own.
        expr: >-
          sum by (job, topic, code)
          (rate(millpond_topic_refused_total{code!~"STORAGE_.*|NOT_ENOUGH_REPLICAS"}[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#writes-are-rejected
          summary: Writes to {{ $labels.topic }} are refused with {{ $labels.code }}
          description: "`millpond cluster status` and the console say what that means, and what to do."

      - alert: MillpondQueueGrows
        expr: >-
          sum by (job, topic, group) (deriv(millpond_queue_ready[15m])) > 0
          and max by (job, topic, group) (millpond_queue_oldest_seconds) > 600
        for: 10m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#groups-queues-and-schedules
          summary: Group {{ $labels.group }} has more and more to do in {{ $labels.topic }}
          description: >-
            Its workers finish less than is sent, and the oldest message has waited for more than ten minutes.
            `millpond queue describe {{ $labels.topic }}` shows them.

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
          description: Its backlog is not growing, but it is old. The queue is paused, or has too few workers.

      - alert: MillpondQueueUnattended
        expr: >-
          max by (job, topic, group) (millpond_queue_unattended_days) >= 35
          and sum by (job, topic, group) (millpond_queue_ready) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#groups-queues-and-schedules
          summary: Group {{ $labels.group }} has had no workers on {{ $labels.topic }} for {{ $value }} days
          description: After 45 days of uptime, retention deletes messages that it has not handled.

      - alert: MillpondQueueMessagesDeleted
        expr: sum by (job, topic, group) (increase(millpond_queue_cut_total[15m])) > 0
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#groups-queues-and-schedules
          summary: Retention deleted messages of {{ $labels.topic }} that {{ $labels.group }} had not finished
          description: They were past the queue's ttl, the topic reached retention_bytes, or the queue is unused.

      - alert: MillpondDeadLettersExpire
        expr: max by (job) (millpond_trouble{kind="dead_letters_expire"}) > 0
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#what-runs-out-or-expires
          summary: Retention is going to delete dead letters that nobody has redriven or purged
          description: They are over 20 days old, and are kept for 30. `millpond cluster status` names their topics.

      - alert: MillpondGroupUnattended
        expr: max by (job) (millpond_trouble{kind="group_unattended"}) > 0
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#what-runs-out-or-expires
          summary: Groups without members are going to lose their offsets
          description: They have records left to read. `millpond cluster status` names them.

      - alert: MillpondScheduledLate
        expr: max by (job, topic) (millpond_scheduled_late_seconds) > 60
        for: 1m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#groups-queues-and-schedules
          summary: Messages that were scheduled for {{ $labels.topic }} are {{ $value }} s late
          description: They are sent once the topic takes them. `millpond scheduled list {{ $labels.topic }}` says why not.

      - alert: MillpondTransactionHangs
        expr: max by (job, topic) (millpond_transaction_open_seconds) > 120
        for: 1m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#groups-queues-and-schedules
          summary: A transaction has held up consumers of {{ $labels.topic }} for {{ $value }} s
          description: They wait until it ends. `millpond transaction list` names its producer.

      - alert: MillpondScheduledSetAside
        expr: sum by (job, topic) (millpond_scheduled_set_aside) > 0
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#groups-queues-and-schedules
          summary: "{{ $labels.topic }} does not take {{ $value }} messages that were scheduled for it"
          description: They are due, and wait alone. `millpond scheduled list {{ $labels.topic }}` has the reasons.

      - alert: MillpondIdempotencyWindowShort
        expr: min by (job, topic) (millpond_idempotency_window_seconds) < 86400
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#idempotency-keys-last-less-than-a-day
          summary: "{{ $labels.topic }} remembers idempotency keys for only {{ $value }} s"
          description: A send that is repeated later is stored twice. Usually the topic's `idempotency_keys_max` is too low; the runbook has other causes.

      - alert: MillpondStandbyBehind
        expr: max by (job) (millpond_standby_moment_age_seconds) > 60
        for: 2m
        labels: {severity: critical}
        annotations:
          runbook_url: docs/operate/runbook.md#a-standby
          summary: The standby's last recovery point is {{ $value }} s old
          description: A promotion would lose all that came later. `millpond mirror status` says what holds the mirror up.

      - alert: MillpondStandbySourceGoneBack
        expr: max by (job) (millpond_standby_source_gone_back) > 0
        labels: {severity: critical}
        annotations:
          runbook_url: docs/operate/runbook.md#a-standby
          summary: The source has lost data that the standby has, and the mirror has stopped
          description: Promote the standby, or accept the loss. `millpond mirror status` says how.

      - alert: MillpondStandbyGap
        expr: max by (job) (millpond_standby_gaps) > min by (job) (min_over_time(millpond_standby_gaps[1h]))
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operate/runbook.md#a-standby
          summary: The source has deleted records before the standby had them
          description: The mirror goes on after them. `millpond mirror status` names the partitions.

      - alert: MillpondPromotionUnfinished
        expr: max by (job) (millpond_cluster_role{role=~"draining|closed|promoting"}) > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          runbook_url: docs/operate/runbook.md#a-standby
          summary: A drain or a promotion has not ended
          description: The cluster runs no new jobs, and may refuse writes. `millpond mirror status` says what to do.
