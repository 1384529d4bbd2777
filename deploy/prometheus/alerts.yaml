# Alert rules for Posthouse. Each has a section in deploy/docs/guides/alerts.md and a case in alerts_test.yaml.
#
# The rules cover any number of clusters. They expect one job per cluster, with a name that begins with "posthouse", and a
# scrape interval of 30s or less.
groups:
  - name: posthouse-cluster
    rules:
      # The second operand remembers a cluster whose targets have left service discovery.
      - alert: PosthouseClusterDown
        expr: |
          (group by (job) (up{job=~"posthouse.*"}) or group by (job) (last_over_time(posthouse_cluster_members[1d])))
          unless on (job) posthouse_cluster_members
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "No member of {{ $labels.job }} can be scraped."
          runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthouseclusterdown

      # Every member reports every group, so this also covers a shard whose members are all down.
      - alert: PosthouseNoQuorum
        expr: count by (job) (max by (job, group) (posthouse_cluster_has_leader) == 0)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} Raft groups of {{ $labels.job }} have no leader."
          runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousenoquorum

      - alert: PosthouseNoFailureTolerated
        expr: max by (job) (posthouse_cluster_failures_tolerated) == 0 and max by (job) (posthouse_cluster_members) > 2
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} cannot tolerate the failure of another member."
          runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousenofailuretolerated

      - alert: PosthouseClusterDegraded
        expr: max by (job) (posthouse_cluster_conditions{severity="degraded"}) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "A member of {{ $labels.job }} is down, damaged, behind or unreachable."
          runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthouseclusterdegraded

      - alert: PosthouseReplicasDiffer
        expr: max by (job) (posthouse_cluster_conditions{kind="replicas-differ"}) > 0
        labels: {severity: critical}
        annotations:
          summary: "The replicas of {{ $labels.job }} have different states."
          runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousereplicasdiffer

      # The operator has only five minutes, so the rule does not wait.
      - alert: PosthouseClockJump
        expr: max by (job) (posthouse_cluster_conditions{kind="clock-jump"}) > 0
        labels: {severity: warning}
        annotations:
          summary: "The clocks of {{ $labels.job }} have jumped forward, and messages may expire within five minutes."
          runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthouseclockjump

      # A cluster in a single zone is not meant to survive its loss.
      - alert: PosthouseZoneLossNotTolerated
        expr: |
          max by (job, member_zone) (posthouse_cluster_zone_loss_tolerated) == 0
          and on (job) count by (job, instance) (posthouse_cluster_zone_loss_tolerated) > 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} cannot tolerate the loss of zone {{ $labels.member_zone }}."
          runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousezonelossnottolerated

      # Meta's leader starts the moves. To a member that is partitioned, all of them seem blocked.
      - alert: PosthouseMoveBlocked
        expr: |
          max by (job) (
            posthouse_cluster_moves{state="blocked"} and on (job, instance) max_over_time(posthouse_raft_leader{group="0"}[2m]) == 1
          ) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} replicas of {{ $labels.job }} cannot move."
          runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousemoveblocked

      # A state and not a rate, because a rejected publisher gets no more credit.
      - alert: PosthousePublishesStopped
        expr: max by (job, reason) (posthouse_store_client_shard_pressure) == 3
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} stores no messages for lack of {{ $labels.reason }}."
          runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousepublishesstopped

      # Only meta's leader reports selectors, so the rule aggregates the node away and looks back over an election.
      - alert: PosthouseSharedBoundNearLimit
        expr: max by (job, resource) (max_over_time(posthouse_shared_bound_used_ratio[2m])) >= 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} uses {{ $value | humanizePercentage }} of its bound on {{ $labels.resource }}."
          runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousesharedboundnearlimit

      # A restart resets the metric to 0, so the rule looks back.
      - alert: PosthouseBackupTooOld
        expr: time() - max by (job) (max_over_time(posthouse_backup_last_success_timestamp_seconds[7d]) > 0) > 2 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The last backup of {{ $labels.job }} is {{ $value | humanizeDuration }} old."
          runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousebackuptooold

  - name: posthouse-nodes
    rules:
      - alert: PosthouseNodeDown
        expr: up{job=~"posthouse.*"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} cannot be scraped."
          runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousenodedown

      - alert: PosthouseNodeRestarting
        expr: changes(process_start_time_seconds{job=~"posthouse.*"}[30m]) > 3
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} keeps restarting."
          runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousenoderestarting

      - alert: PosthouseRouterPartitioned
        expr: posthouse_store_client_partitioned == 1 or posthouse_edge_connected == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} cannot reach the cluster."
          runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthouserouterpartitioned

      - alert: PosthouseDiskFilling
        expr: |
          predict_linear(posthouse_storage_disk_free_bytes[1h], 4 * 3600) < 0
          and posthouse_storage_disk_free_bytes < posthouse_storage_disk_total_bytes / 2
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} will be full within 4 hours."
          runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousediskfilling

      - alert: PosthouseDiskLimitSoon
        expr: max by (job) (posthouse_cluster_conditions{kind="disk-filling"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Low disk space will limit a growing backlog of {{ $labels.job }} within a day."
          runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousedisklimitsoon

      - alert: PosthouseDiskLow
        expr: posthouse_storage_space_level >= 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The free space of {{ $labels.instance }} is below disk.warn."
          runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousedisklow

      - alert: PosthouseDiskLimitsBacklogs
        expr: max by (job) (max_over_time(posthouse_leader_disk_limited_backlogs[5m])) > 0
        labels: {severity: critical}
        annotations:
          summary: "Disk space is low, so the largest backlogs drop or reject messages."
          runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousedisklimitsbacklogs

      - alert: PosthouseDiskAlmostFull
        expr: posthouse_storage_space_level >= 2 or posthouse_storage_space_waiting == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} is full or almost full."
          runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousediskalmostfull

      - alert: PosthouseDiskSlow
        expr: histogram_quantile(0.99, rate(posthouse_storage_fsync_seconds_bucket{class="segment"}[5m])) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The slowest 1% of log syncs on {{ $labels.instance }} take over {{ $value | humanizeDuration }}."
          runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousediskslow

      # Throttling lowers the level, so it oscillates.
      - alert: PosthouseMemoryPressure
        expr: max_over_time(posthouse_router_memory_pressure[1m]) >= 2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} throttles publishers for lack of memory."
          runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousememorypressure

      # Nodes of release 0.1.0 export only the expiry.
      - alert: PosthouseCertificateExpiring
        expr: |
          min without (use) (
            posthouse_tls_certificate_warning_seconds or posthouse_tls_certificate_expiry_seconds - 14 * 86400
          ) < time()
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A certificate of {{ $labels.instance }} or its CA expires soon, or has expired."
          runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousecertificateexpiring

      - alert: PosthouseCRLStale
        expr: max by (job) (posthouse_cluster_conditions{kind="crl-stale"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A certificate revocation list of {{ $labels.job }} has expired, or was refused."
          runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousecrlstale

      - alert: PosthouseIssuerKeysStale
        expr: max by (job, issuer) (posthouse_auth_issuer_keys_age_seconds) > 900
        labels: {severity: warning}
        annotations:
          summary: "The keys of the issuer {{ $labels.issuer }} have not been fetched for {{ $value | humanizeDuration }}."
          runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthouseissuerkeysstale

  # A subscription's series move to another node when its shard's leader changes. These rules aggregate the node away and
  # look back over the election, so that an alert neither resolves nor starts again.
  - name: posthouse-subscriptions
    rules:
      # Without the series of each subscription, most rules of this group would stay silent.
      - alert: PosthouseSubscriptionsNotMonitored
        expr: |
          sum by (job) (posthouse_leader_backlog_messages) > 0
          unless on (job) posthouse_leader_subscription_backlog_messages
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus gets only the totals of {{ $labels.job }}, so no alert covers its subscriptions."
          runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousesubscriptionsnotmonitored

      - alert: PosthouseBacklogNearLimit
        expr: |
          max by (job, id, owner, subscription, address) (
            posthouse_leader_subscription_backlog_messages / posthouse_leader_subscription_limit_messages > 0.8
            or posthouse_leader_subscription_backlog_bytes / posthouse_leader_subscription_limit_bytes > 0.8
            or (
              last_over_time(posthouse_leader_subscription_backlog_messages[5m])
                / last_over_time(posthouse_leader_subscription_limit_messages[5m]) > 0.8
              or last_over_time(posthouse_leader_subscription_backlog_bytes[5m])
                / last_over_time(posthouse_leader_subscription_limit_bytes[5m]) > 0.8
            ) unless on (job, shard) posthouse_leader_leading == 1
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Subscription {{ $labels.subscription }} of {{ $labels.owner }} is {{ $value | humanizePercentage }} full."
          runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousebacklognearlimit

      - alert: PosthouseBacklogLimitSoon
        expr: |
          min by (job, id, owner, subscription, address) (
            last_over_time(posthouse_leader_subscription_time_to_limit_seconds[2m])
          ) > 0 < 3600
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Subscription {{ $labels.subscription }} of {{ $labels.owner }} hits a limit in {{ $value | humanizeDuration }}."
          runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousebackloglimitsoon

      # The counter misses the loss with which a series first appears. The timestamp misses a loss just before a leader dies.
      - alert: PosthouseSubscriptionLosingMessages
        expr: |
          time() - max by (job, id, owner, subscription, address) (
            max_over_time(posthouse_leader_subscription_last_limit_drop_timestamp_seconds[15m])
          ) < 900
          or max by (job, id, owner, subscription, address) (posthouse_leader_subscription_limit_drops_total)
            > min by (job, id, owner, subscription, address) (min_over_time(posthouse_leader_subscription_limit_drops_total[15m]))
        labels: {severity: critical}
        annotations:
          summary: "Subscription {{ $labels.subscription }} of {{ $labels.owner }} has dropped messages at a limit."
          runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousesubscriptionlosingmessages

      - alert: PosthouseSubscriptionRejecting
        expr: |
          max by (job, id, owner, subscription, address) (
            last_over_time(posthouse_leader_subscription_blocked{reason="rejecting"}[2m])
          )
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Subscription {{ $labels.subscription }} of {{ $labels.owner }} rejects publishes at a limit."
          runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousesubscriptionrejecting

      # The rule looks back only while the shard has no leader, so that a worker that attaches briefly restarts the 15 minutes.
      - alert: PosthouseQueueHasNoConsumers
        expr: |
          max by (job, id, owner, subscription, address) (
            posthouse_leader_subscription_blocked{reason="no-consumer"}
            or last_over_time(posthouse_leader_subscription_blocked{reason="no-consumer"}[5m])
              unless on (job, shard) posthouse_leader_leading == 1
          )
          and on (job, id) last_over_time(posthouse_leader_subscription_work_queue[5m])
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Queue {{ $labels.subscription }} has a backlog and no consumers."
          runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousequeuehasnoconsumers

      - alert: PosthouseSubscriptionStuck
        expr: |
          max by (job, id, owner, subscription, address) (
            last_over_time(posthouse_leader_subscription_oldest_message_age_seconds[2m])
          ) > 900
          and on (job, id)
            max by (job, id) (max_over_time(posthouse_leader_subscription_acknowledged_messages_total[10m]))
            == min by (job, id) (min_over_time(posthouse_leader_subscription_acknowledged_messages_total[10m]))
          unless on (job, id) last_over_time(posthouse_leader_subscription_blocked{reason=~"no-consumer|paused"}[2m])
          unless on (job, id) (
            last_over_time(posthouse_leader_subscription_blocked{reason="delayed"}[2m])
            unless on (job, id)
              last_over_time(posthouse_leader_subscription_blocked{reason!~"delayed|full|dropping|rejecting|suspended"}[2m])
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Subscription {{ $labels.subscription }} of {{ $labels.owner }} makes no progress."
          runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousesubscriptionstuck

      - alert: PosthouseConsumerHung
        expr: |
          max by (job, id, owner, subscription, address) (posthouse_leader_subscription_slow_consumer_seconds) > 600
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A consumer of subscription {{ $labels.subscription }} of {{ $labels.owner }} seems hung."
          runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthouseconsumerhung

      - alert: PosthouseMessagesHeldBack
        expr: |
          max by (job, id, owner, subscription, address, reason) (
            last_over_time(posthouse_leader_subscription_blocked{reason=~"held|memory"}[2m])
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Subscription {{ $labels.subscription }} of {{ $labels.owner }} holds back messages ({{ $labels.reason }})."
          runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousemessagesheldback

      # Dead letters count as dropped too. The margin allows for a scrape between the increments of the two counters.
      - alert: PosthouseFailedMessagesDropped
        expr: |
          sum by (job, cause) (increase(posthouse_leader_dropped_total{cause=~"rejected|max-deliveries"}[15m]))
          > 1.05 * sum by (job, cause) (increase(posthouse_leader_dead_letters_total[15m]))
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} drops messages with the cause {{ $labels.cause }}, for lack of a dead-letter address."
          runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousefailedmessagesdropped

      - alert: PosthouseDeadLetters
        expr: sum by (job, cause) (increase(posthouse_leader_dead_letters_total{cause!="requeued"}[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has new dead letters with the cause {{ $labels.cause }}."
          runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousedeadletters

  - name: posthouse-brokers
    rules:
      - alert: PosthouseBrokerDown
        expr: max by (job, rule, broker) (posthouse_broker_state{state="down"}) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Rule {{ $labels.rule }} is not connected to broker {{ $labels.broker }}."
          runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousebrokerdown

      - alert: PosthouseBrokerBlocked
        expr: max by (job, rule, broker) (posthouse_broker_state{state="blocked"}) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Rule {{ $labels.rule }} of broker {{ $labels.broker }} cannot deliver its messages."
          runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousebrokerblocked
