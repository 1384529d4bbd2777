# Run with: promtool test rules alerts_test.yaml
rule_files: [alerts.yaml]
evaluation_interval: 1m

tests:
  - name: all members are down, or have left service discovery; one member of another cluster is up
    interval: 1m
    input_series:
      - {series: 'up{job="posthouse", instance="a"}', values: 0x20}
      - {series: 'up{job="posthouse", instance="edge"}', values: 1x20}
      - {series: 'up{job="posthouse-gone", instance="a"}', values: 1x4 stale}
      - {series: 'posthouse_cluster_members{job="posthouse-gone", instance="a"}', values: 3x4 stale}
      - {series: 'up{job="posthouse-2", instance="a"}', values: 0x20}
      - {series: 'up{job="posthouse-2", instance="b"}', values: 1x20}
      - {series: 'posthouse_cluster_members{job="posthouse-2", instance="b"}', values: 3x20}
      - {series: 'up{job="other", instance="a"}', values: 0x20}
    alert_rule_test:
      - {alertname: PosthouseClusterDown, eval_time: 1m, exp_alerts: []}
      - alertname: PosthouseClusterDown
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, job: posthouse}
            exp_annotations:
              summary: No member of posthouse can be scraped.
              runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthouseclusterdown
          - exp_labels: {severity: critical, job: posthouse-gone}
            exp_annotations:
              summary: No member of posthouse-gone can be scraped.
              runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthouseclusterdown

  - name: all members of two shards vanish, and a stores neither; in another cluster only one member is partitioned
    interval: 1m
    input_series:
      - {series: 'posthouse_cluster_has_leader{job="posthouse", instance="a", group="0"}', values: 1x10}
      - {series: 'posthouse_cluster_has_leader{job="posthouse", instance="a", group="1"}', values: 1x4 0x5}
      - {series: 'posthouse_cluster_has_leader{job="posthouse", instance="a", group="2"}', values: 1x4 0x5}
      - {series: 'posthouse_cluster_has_leader{job="posthouse", instance="b", group="1"}', values: 1x4 stale}
      - {series: 'posthouse_cluster_has_leader{job="posthouse-2", instance="a", group="1"}', values: 0x10}
      - {series: 'posthouse_cluster_has_leader{job="posthouse-2", instance="b", group="1"}', values: 1x10}
    alert_rule_test:
      - {alertname: PosthouseNoQuorum, eval_time: 5m, exp_alerts: []}
      - alertname: PosthouseNoQuorum
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: critical, job: posthouse}
            exp_annotations:
              summary: 2 Raft groups of posthouse have no leader.
              runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousenoquorum

  - name: one zone becomes indispensable; a partitioned member and a cluster in a single zone do not count
    interval: 1m
    input_series:
      - {series: 'posthouse_cluster_zone_loss_tolerated{job="posthouse", instance="a", member_zone="x"}', values: 1x4 0x40}
      - {series: 'posthouse_cluster_zone_loss_tolerated{job="posthouse", instance="a", member_zone="w"}', values: 1x45}
      - {series: 'posthouse_cluster_zone_loss_tolerated{job="posthouse", instance="b", member_zone="w"}', values: 0x45}
      - {series: 'posthouse_cluster_zone_loss_tolerated{job="posthouse-2", instance="a", member_zone="x"}', values: 0x45}
    alert_rule_test:
      - {alertname: PosthouseZoneLossNotTolerated, eval_time: 34m, exp_alerts: []}
      - alertname: PosthouseZoneLossNotTolerated
        eval_time: 35m
        exp_alerts:
          - exp_labels: {severity: warning, job: posthouse, member_zone: x}
            exp_annotations:
              summary: posthouse cannot tolerate the loss of zone x.
              runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousezonelossnottolerated

  - name: moves stay blocked through an election; in another cluster they seem blocked only to a partitioned member
    interval: 1m
    input_series:
      - {series: 'posthouse_cluster_moves{job="posthouse", instance="a", state="blocked"}', values: 2x15}
      - {series: 'posthouse_cluster_moves{job="posthouse", instance="b", state="blocked"}', values: 2x15}
      - {series: 'posthouse_raft_leader{job="posthouse", instance="a", group="0"}', values: 1x4 0x10}
      - {series: 'posthouse_raft_leader{job="posthouse", instance="b", group="0"}', values: 0x5 1x9}
      - {series: 'posthouse_cluster_moves{job="posthouse-2", instance="a", state="blocked"}', values: 5x15}
      - {series: 'posthouse_raft_leader{job="posthouse-2", instance="a", group="0"}', values: 0x15}
    alert_rule_test:
      - {alertname: PosthouseMoveBlocked, eval_time: 9m, exp_alerts: []}
      - alertname: PosthouseMoveBlocked
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, job: posthouse}
            exp_annotations:
              summary: 2 replicas of posthouse cannot move.
              runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousemoveblocked

  - name: a member of three fails; a single node never tolerates a failure
    interval: 1m
    input_series:
      - {series: 'posthouse_cluster_failures_tolerated{job="posthouse", instance="a"}', values: 1x14 0x15}
      - {series: 'posthouse_cluster_members{job="posthouse", instance="a"}', values: 3x30}
      - {series: 'posthouse_cluster_failures_tolerated{job="posthouse-dev", instance="a"}', values: 0x30}
      - {series: 'posthouse_cluster_members{job="posthouse-dev", instance="a"}', values: 1x30}
    alert_rule_test:
      - {alertname: PosthouseNoFailureTolerated, eval_time: 24m, exp_alerts: []}
      - alertname: PosthouseNoFailureTolerated
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: critical, job: posthouse}
            exp_annotations:
              summary: posthouse cannot tolerate the failure of another member.
              runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousenofailuretolerated

  - name: a short restart, and then a long outage
    interval: 1m
    input_series:
      - {series: 'posthouse_cluster_conditions{job="posthouse", instance="a", kind="node-down", severity="degraded"}', values: 1x5 0x30 1x40}
    alert_rule_test:
      - {alertname: PosthouseClusterDegraded, eval_time: 36m, exp_alerts: []}
      - alertname: PosthouseClusterDegraded
        eval_time: 70m
        exp_alerts:
          - exp_labels: {severity: warning, job: posthouse}
            exp_annotations:
              summary: A member of posthouse is down, damaged, behind or unreachable.
              runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthouseclusterdegraded

  - name: a comparison finds a replica that differs
    interval: 1m
    input_series:
      - {series: 'posthouse_cluster_conditions{job="posthouse", instance="a", kind="replicas-differ", severity="critical"}', values: 0x5 1x5}
    alert_rule_test:
      - {alertname: PosthouseReplicasDiffer, eval_time: 4m, exp_alerts: []}
      - alertname: PosthouseReplicasDiffer
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: critical, job: posthouse}
            exp_annotations:
              summary: The replicas of posthouse have different states.
              runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousereplicasdiffer

  - name: publishers are throttled, and then rejected
    interval: 1m
    input_series:
      - series: posthouse_store_client_shard_pressure{job="posthouse", instance="a", shard="1", reason="disk"}
        values: 2x5 3x5
      - {series: 'posthouse_store_client_shard_pressure{job="posthouse", instance="a", shard="1", reason="memory"}', values: 0x11}
    alert_rule_test:
      - {alertname: PosthousePublishesStopped, eval_time: 7m, exp_alerts: []}
      - alertname: PosthousePublishesStopped
        eval_time: 8m
        exp_alerts:
          - exp_labels: {severity: critical, job: posthouse, reason: disk}
            exp_annotations:
              summary: posthouse stores no messages for lack of disk.
              runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousepublishesstopped

  - name: backups stop and the node restarts; another cluster has never had one
    interval: 1h
    input_series:
      - {series: 'posthouse_backup_last_success_timestamp_seconds{job="posthouse", instance="a"}', values: 3600x3 0x3}
      - {series: 'posthouse_backup_last_success_timestamp_seconds{job="posthouse-2", instance="a"}', values: 0x7}
    alert_rule_test:
      - {alertname: PosthouseBackupTooOld, eval_time: 48h, exp_alerts: []}
      - alertname: PosthouseBackupTooOld
        eval_time: 50h
        exp_alerts:
          - exp_labels: {severity: warning, job: posthouse}
            exp_annotations:
              summary: The last backup of posthouse is 2d 1h 0m 0s old.
              runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousebackuptooold

  - name: one node is down; other jobs do not count
    interval: 1m
    input_series:
      - {series: 'up{job="posthouse", instance="a"}', values: 1 0x10}
      - {series: 'up{job="posthouse", instance="b"}', values: 1x11}
      - {series: 'up{job="other", instance="a"}', values: 0x11}
    alert_rule_test:
      - {alertname: PosthouseNodeDown, eval_time: 5m, exp_alerts: []}
      - alertname: PosthouseNodeDown
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, job: posthouse, instance: a}
            exp_annotations:
              summary: Node a cannot be scraped.
              runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousenodedown

  - name: a crash loop, and a single restart
    interval: 1m
    input_series:
      - {series: 'process_start_time_seconds{job="posthouse", instance="a"}', values: 0+60x10}
      - {series: 'process_start_time_seconds{job="posthouse", instance="b"}', values: 0 60x9}
      - {series: 'process_start_time_seconds{job="other", instance="a"}', values: 0+60x10}
    alert_rule_test:
      - {alertname: PosthouseNodeRestarting, eval_time: 3m, exp_alerts: []}
      - alertname: PosthouseNodeRestarting
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: warning, job: posthouse, instance: a}
            exp_annotations:
              summary: Node a keeps restarting.
              runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousenoderestarting

  - name: a router and an edge lose the cluster
    interval: 1m
    input_series:
      - {series: 'posthouse_store_client_partitioned{job="posthouse", instance="a"}', values: 0x5 1x10}
      - {series: 'posthouse_edge_connected{job="posthouse", instance="edge"}', values: 1x5 0x10}
    alert_rule_test:
      - {alertname: PosthouseRouterPartitioned, eval_time: 10m, exp_alerts: []}
      - alertname: PosthouseRouterPartitioned
        eval_time: 11m
        exp_alerts:
          - exp_labels: {severity: warning, job: posthouse, instance: a}
            exp_annotations:
              summary: Node a cannot reach the cluster.
              runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthouserouterpartitioned
          - exp_labels: {severity: warning, job: posthouse, instance: edge}
            exp_annotations:
              summary: Node edge cannot reach the cluster.
              runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthouserouterpartitioned

  - name: a fills up, b shrinks slowly, and c is still mostly empty
    interval: 1m
    input_series:
      - {series: 'posthouse_storage_disk_free_bytes{job="posthouse", instance="a"}', values: 400-2x60}
      - {series: 'posthouse_storage_disk_total_bytes{job="posthouse", instance="a"}', values: 1000x60}
      - {series: 'posthouse_storage_disk_free_bytes{job="posthouse", instance="b"}', values: 400-1x60}
      - {series: 'posthouse_storage_disk_total_bytes{job="posthouse", instance="b"}', values: 1000x60}
      - {series: 'posthouse_storage_disk_free_bytes{job="posthouse", instance="c"}', values: 1000-5x60}
      - {series: 'posthouse_storage_disk_total_bytes{job="posthouse", instance="c"}', values: 1000x60}
    alert_rule_test:
      - {alertname: PosthouseDiskFilling, eval_time: 20m, exp_alerts: []}
      - alertname: PosthouseDiskFilling
        eval_time: 40m
        exp_alerts:
          - exp_labels: {severity: warning, job: posthouse, instance: a}
            exp_annotations:
              summary: The disk of a will be full within 4 hours.
              runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousediskfilling

  - name: the disk forecast warns briefly, and from minute 6 for good
    interval: 1m
    input_series:
      - series: posthouse_cluster_conditions{job="posthouse", instance="a", kind="disk-filling", severity="warning"}
        values: 0 1 1 0 0 0 1x10
    alert_rule_test:
      - {alertname: PosthouseDiskLimitSoon, eval_time: 10m, exp_alerts: []}
      - alertname: PosthouseDiskLimitSoon
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: warning, job: posthouse}
            exp_annotations:
              summary: Low disk space will limit a growing backlog of posthouse within a day.
              runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousedisklimitsoon

  - name: a backlog gets a disk limit
    interval: 1m
    input_series:
      - {series: 'posthouse_leader_disk_limited_backlogs{job="posthouse", instance="a", shard="1"}', values: 0x5 1x2}
    alert_rule_test:
      - {alertname: PosthouseDiskLimitsBacklogs, eval_time: 5m, exp_alerts: []}
      - alertname: PosthouseDiskLimitsBacklogs
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: critical, job: posthouse}
            exp_annotations:
              summary: Disk space is low, so the largest backlogs drop or reject messages.
              runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousedisklimitsbacklogs

  - name: the level rises to warn and then to low
    interval: 1m
    input_series:
      - {series: 'posthouse_storage_space_level{job="posthouse", instance="a"}', values: 0x5 1x2 2x5}
    alert_rule_test:
      - {alertname: PosthouseDiskLow, eval_time: 10m, exp_alerts: []}
      - alertname: PosthouseDiskLow
        eval_time: 11m
        exp_alerts:
          - exp_labels: {severity: warning, job: posthouse, instance: a}
            exp_annotations:
              summary: The free space of a is below disk.warn.
              runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousedisklow

  - name: a reaches the level low, and writes on b fail at the level ok
    interval: 1m
    input_series:
      - {series: 'posthouse_storage_space_level{job="posthouse", instance="a"}', values: 1x5 2x5}
      - {series: 'posthouse_storage_space_level{job="posthouse", instance="b"}', values: 0x11}
      - {series: 'posthouse_storage_space_waiting{job="posthouse", instance="b"}', values: 0x5 1x5}
    alert_rule_test:
      - {alertname: PosthouseDiskAlmostFull, eval_time: 6m, exp_alerts: []}
      - alertname: PosthouseDiskAlmostFull
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: critical, job: posthouse, instance: a}
            exp_annotations:
              summary: The disk of a is full or almost full.
              runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousediskalmostfull
          - exp_labels: {severity: critical, job: posthouse, instance: b}
            exp_annotations:
              summary: The disk of b is full or almost full.
              runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousediskalmostfull

  - name: fast syncs, and then slow ones
    interval: 1m
    input_series:
      - series: posthouse_storage_fsync_seconds_bucket{job="posthouse", instance="a", class="segment", le="0.1"}
        values: 0+100x15 1500x20
      - series: posthouse_storage_fsync_seconds_bucket{job="posthouse", instance="a", class="segment", le="0.5"}
        values: 0+100x36
      - series: posthouse_storage_fsync_seconds_bucket{job="posthouse", instance="a", class="segment", le="+Inf"}
        values: 0+100x36
    alert_rule_test:
      - {alertname: PosthouseDiskSlow, eval_time: 15m, exp_alerts: []}
      - alertname: PosthouseDiskSlow
        eval_time: 35m
        exp_alerts:
          - exp_labels: {severity: warning, job: posthouse, instance: a, class: segment}
            exp_annotations:
              summary: The slowest 1% of log syncs on a take over 496ms.
              runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousediskslow

  - name: selectors reach 80% across an election, while links stay below and message memory has a burst
    interval: 1m
    input_series:
      - series: posthouse_shared_bound_used_ratio{job="posthouse", instance="a", resource="selector weight on one address"}
        values: 0.5x4 0.8x4 0x15
      - series: posthouse_shared_bound_used_ratio{job="posthouse", instance="b", resource="selector weight on one address"}
        values: 0x10 0.85x9 0.5x4
      - {series: 'posthouse_shared_bound_used_ratio{job="posthouse", instance="a", resource="links"}', values: 0.79x25}
      - {series: 'posthouse_shared_bound_used_ratio{job="posthouse", instance="b", resource="links"}', values: 0.79x25}
      - {series: 'posthouse_shared_bound_used_ratio{job="posthouse", instance="a", resource="message memory"}', values: 0x9 1x5 0x9}
    alert_rule_test:
      - {alertname: PosthouseSharedBoundNearLimit, eval_time: 14m, exp_alerts: []}
      - alertname: PosthouseSharedBoundNearLimit
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, job: posthouse, resource: selector weight on one address}
            exp_annotations:
              summary: posthouse uses 85% of its bound on selector weight on one address.
              runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousesharedboundnearlimit
      - {alertname: PosthouseSharedBoundNearLimit, eval_time: 25m, exp_alerts: []}

  - name: publishers are warned, and then throttled
    interval: 1m
    input_series:
      - {series: 'posthouse_router_memory_pressure{job="posthouse", instance="a"}', values: 1x9 2 3 2 2 2 2 2}
    alert_rule_test:
      - {alertname: PosthouseMemoryPressure, eval_time: 14m, exp_alerts: []}
      - alertname: PosthouseMemoryPressure
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, job: posthouse, instance: a}
            exp_annotations:
              summary: Node a throttles publishers for lack of memory.
              runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousememorypressure

  - name: a certificate of 24 hours enters its last quarter at minute 20
    interval: 1m
    input_series:
      - {series: 'posthouse_tls_certificate_expiry_seconds{job="posthouse", instance="a", use="amqp"}', values: 22800x40}
      - {series: 'posthouse_tls_certificate_warning_seconds{job="posthouse", instance="a", use="amqp"}', values: 1200x40}
    alert_rule_test:
      - {alertname: PosthouseCertificateExpiring, eval_time: 25m, exp_alerts: []}
      - alertname: PosthouseCertificateExpiring
        eval_time: 35m
        exp_alerts:
          - exp_labels: {severity: warning, job: posthouse, instance: a}
            exp_annotations:
              summary: A certificate of a or its CA expires soon, or has expired.
              runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousecertificateexpiring

  - name: at a node of release 0.1.0, one certificate expires 14 days after minute 20, and the other much later
    interval: 1m
    input_series:
      - {series: 'posthouse_tls_certificate_expiry_seconds{job="posthouse", instance="a", use="amqp"}', values: 1210800x40}
      - series: posthouse_tls_certificate_expiry_seconds{job="posthouse", instance="a", use="cluster"}
        values: 9000000x40
    alert_rule_test:
      - {alertname: PosthouseCertificateExpiring, eval_time: 25m, exp_alerts: []}
      - alertname: PosthouseCertificateExpiring
        eval_time: 35m
        exp_alerts:
          - exp_labels: {severity: warning, job: posthouse, instance: a}
            exp_annotations:
              summary: A certificate of a or its CA expires soon, or has expired.
              runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousecertificateexpiring

  - name: the clocks jump forward at minute 3, and are corrected at minute 6
    interval: 1m
    input_series:
      - {series: 'posthouse_cluster_conditions{job="posthouse", instance="a", kind="clock-jump", severity="warning"}', values: 0x2 1x2 0x2}
    alert_rule_test:
      - {alertname: PosthouseClockJump, eval_time: 2m, exp_alerts: []}
      - alertname: PosthouseClockJump
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: warning, job: posthouse}
            exp_annotations:
              summary: The clocks of posthouse have jumped forward, and messages may expire within five minutes.
              runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthouseclockjump
      - {alertname: PosthouseClockJump, eval_time: 6m, exp_alerts: []}

  - name: a CRL expires at minute 6
    interval: 1m
    input_series:
      - {series: 'posthouse_cluster_conditions{job="posthouse", instance="a", kind="crl-stale", severity="warning"}', values: 0x5 1x15}
    alert_rule_test:
      - {alertname: PosthouseCRLStale, eval_time: 10m, exp_alerts: []}
      - alertname: PosthouseCRLStale
        eval_time: 18m
        exp_alerts:
          - exp_labels: {severity: warning, job: posthouse}
            exp_annotations:
              summary: A certificate revocation list of posthouse has expired, or was refused.
              runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousecrlstale

  - name: an issuer stops responding
    interval: 1m
    input_series:
      - {series: 'posthouse_auth_issuer_keys_age_seconds{job="posthouse", instance="a", issuer="corp"}', values: 0+60x20}
    alert_rule_test:
      - {alertname: PosthouseIssuerKeysStale, eval_time: 14m, exp_alerts: []}
      - alertname: PosthouseIssuerKeysStale
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: warning, job: posthouse, issuer: corp}
            exp_annotations:
              summary: The keys of the issuer corp have not been fetched for 16m 0s.
              runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthouseissuerkeysstale

  - name: the leader changes after minute 7, with a gap, and the backlog is consumed at minute 16
    interval: 1m
    input_series:
      - series: posthouse_leader_subscription_backlog_messages{job="p",instance="a",id="1",owner="bob",subscription="jobs"}
        values: 80x4 90x2 stale
      - series: posthouse_leader_subscription_limit_messages{job="p",instance="a",id="1",owner="bob",subscription="jobs"}
        values: 100x7 stale
      - series: posthouse_leader_subscription_backlog_messages{job="p",instance="b",id="1",owner="bob",subscription="jobs"}
        values: _x9 90x6 0x5
      - series: posthouse_leader_subscription_limit_messages{job="p",instance="b",id="1",owner="bob",subscription="jobs"}
        values: _x9 100x12
    alert_rule_test:
      - {alertname: PosthouseBacklogNearLimit, eval_time: 9m, exp_alerts: []}
      - alertname: PosthouseBacklogNearLimit
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, job: p, id: 1, owner: bob, subscription: jobs}
            exp_annotations:
              summary: Subscription jobs of bob is 90% full.
              runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousebacklognearlimit
      - {alertname: PosthouseBacklogNearLimit, eval_time: 16m, exp_alerts: []}

  - name: 1 is consumed at the next leader, and 2 is deleted
    interval: 1m
    input_series:
      - {series: 'posthouse_leader_subscription_backlog_messages{job="p",shard="1",instance="a",id="1"}', values: 90x1 stale}
      - {series: 'posthouse_leader_subscription_limit_messages{job="p",shard="1",instance="a",id="1"}', values: 100x1 stale}
      - {series: 'posthouse_leader_subscription_backlog_messages{job="p",shard="1",instance="b",id="1"}', values: _x3 0x5}
      - {series: 'posthouse_leader_subscription_limit_messages{job="p",shard="1",instance="b",id="1"}', values: _x3 100x5}
      - {series: 'posthouse_leader_leading{job="p",shard="1",instance="b"}', values: 0x2 1x5}
      - {series: 'posthouse_leader_subscription_backlog_messages{job="p",shard="2",instance="a",id="2"}', values: 90x1 stale}
      - {series: 'posthouse_leader_subscription_limit_messages{job="p",shard="2",instance="a",id="2"}', values: 100x1 stale}
      - {series: 'posthouse_leader_leading{job="p",shard="2",instance="a"}', values: 1x8}
    alert_rule_test:
      - {alertname: PosthouseBacklogNearLimit, eval_time: 5m, exp_alerts: []}

  - name: max-bytes is the nearer limit; another subscription has no limit
    interval: 1m
    input_series:
      - series: posthouse_leader_subscription_backlog_messages{job="p",instance="a",id="1",owner="bob",subscription="jobs"}
        values: 1x5
      - series: posthouse_leader_subscription_limit_messages{job="p",instance="a",id="1",owner="bob",subscription="jobs"}
        values: 100x5
      - series: posthouse_leader_subscription_backlog_bytes{job="p",instance="a",id="1",owner="bob",subscription="jobs"}
        values: 850x5
      - series: posthouse_leader_subscription_limit_bytes{job="p",instance="a",id="1",owner="bob",subscription="jobs"}
        values: 1000x5
      - {series: 'posthouse_leader_subscription_backlog_bytes{job="p",instance="a",id="2"}', values: 5000x5}
    alert_rule_test:
      - alertname: PosthouseBacklogNearLimit
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, job: p, id: 1, owner: bob, subscription: jobs}
            exp_annotations:
              summary: Subscription jobs of bob is 85% full.
              runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousebacklognearlimit

  - name: steady growth across a leader change; a burst; slow growth; a backlog that is full already
    interval: 1m
    input_series:
      - series: posthouse_leader_subscription_time_to_limit_seconds{job="p",instance="a",id="1",owner="bob",subscription="jobs"}
        values: 1800x4 stale
      - series: posthouse_leader_subscription_time_to_limit_seconds{job="p",instance="b",id="1",owner="bob",subscription="jobs"}
        values: _x6 1200x5
      - {series: 'posthouse_leader_subscription_time_to_limit_seconds{job="p",instance="a",id="2"}', values: 60 60 stale}
      - {series: 'posthouse_leader_subscription_time_to_limit_seconds{job="p",instance="a",id="3"}', values: 7200x11}
      - {series: 'posthouse_leader_subscription_time_to_limit_seconds{job="p",instance="a",id="4"}', values: 0x11}
    alert_rule_test:
      - {alertname: PosthouseBacklogLimitSoon, eval_time: 9m, exp_alerts: []}
      - alertname: PosthouseBacklogLimitSoon
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, job: p, id: 1, owner: bob, subscription: jobs}
            exp_annotations:
              summary: Subscription jobs of bob hits a limit in 20m 0s.
              runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousebackloglimitsoon

  - name: the series appears with a loss at minute 20, and the next leader knows only an earlier loss
    interval: 1m
    input_series:
      - series: posthouse_leader_subscription_last_limit_drop_timestamp_seconds{job="p",instance="a",id="1",owner="bob",subscription="jobs"}
        values: _x20 1200x2 stale
      - series: posthouse_leader_subscription_last_limit_drop_timestamp_seconds{job="p",instance="b",id="1",owner="bob",subscription="jobs"}
        values: _x24 1x20
    alert_rule_test:
      - {alertname: PosthouseSubscriptionLosingMessages, eval_time: 19m, exp_alerts: []}
      - alertname: PosthouseSubscriptionLosingMessages
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, job: p, id: 1, owner: bob, subscription: jobs}
            exp_annotations:
              summary: Subscription jobs of bob has dropped messages at a limit.
              runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousesubscriptionlosingmessages
      - alertname: PosthouseSubscriptionLosingMessages
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: critical, job: p, id: 1, owner: bob, subscription: jobs}
            exp_annotations:
              summary: Subscription jobs of bob has dropped messages at a limit.
              runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousesubscriptionlosingmessages
      - {alertname: PosthouseSubscriptionLosingMessages, eval_time: 36m, exp_alerts: []}

  - name: 1 loses messages just before its leader dies, and a seek resets the counter of 2
    interval: 1m
    input_series:
      - series: posthouse_leader_subscription_limit_drops_total{job="p",instance="a",id="1",owner="bob",subscription="jobs"}
        values: 5x20 stale
      - series: posthouse_leader_subscription_limit_drops_total{job="p",instance="b",id="1",owner="bob",subscription="jobs"}
        values: _x22 12x20
      - {series: 'posthouse_leader_subscription_limit_drops_total{job="p",instance="a",id="2"}', values: 5x20 0x20}
    alert_rule_test:
      - alertname: PosthouseSubscriptionLosingMessages
        eval_time: 22m
        exp_alerts:
          - exp_labels: {severity: critical, job: p, id: 1, owner: bob, subscription: jobs}
            exp_annotations:
              summary: Subscription jobs of bob has dropped messages at a limit.
              runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousesubscriptionlosingmessages
      - {alertname: PosthouseSubscriptionLosingMessages, eval_time: 36m, exp_alerts: []}

  - name: 1 stays full across a leader change, 2 is full briefly, and 3 only has no consumer
    interval: 1m
    input_series:
      - series: posthouse_leader_subscription_blocked{job="p",instance="a",id="1",owner="bob",subscription="jobs",reason="rejecting"}
        values: 1x2 stale
      - series: posthouse_leader_subscription_blocked{job="p",instance="b",id="1",owner="bob",subscription="jobs",reason="rejecting"}
        values: _x4 1x5
      - {series: 'posthouse_leader_subscription_blocked{job="p",instance="a",id="2",reason="rejecting"}', values: 1 stale}
      - {series: 'posthouse_leader_subscription_blocked{job="p",instance="a",id="3",reason="no-consumer"}', values: 1x9}
    alert_rule_test:
      - {alertname: PosthouseSubscriptionRejecting, eval_time: 4m, exp_alerts: []}
      - alertname: PosthouseSubscriptionRejecting
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, job: p, id: 1, owner: bob, subscription: jobs}
            exp_annotations:
              summary: Subscription jobs of bob rejects publishes at a limit.
              runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousesubscriptionrejecting

  - name: queue 1 has no worker across a leader change until minute 20, 2 is no work queue, and a worker visits 3 every ten minutes
    interval: 1m
    input_series:
      - series: posthouse_leader_leading{job="p",instance="a",shard="1"}
        values: 1x7 stale
      - series: posthouse_leader_subscription_work_queue{job="p",instance="a",shard="1",id="1",subscription="jobs"}
        values: 1x7 stale
      - series: posthouse_leader_subscription_blocked{job="p",instance="a",shard="1",id="1",subscription="jobs",reason="no-consumer"}
        values: 1x7 stale
      - series: posthouse_leader_leading{job="p",instance="b",shard="1"}
        values: 0x9 1x15
      - series: posthouse_leader_subscription_work_queue{job="p",instance="b",shard="1",id="1",subscription="jobs"}
        values: _x10 1x15
      - series: posthouse_leader_subscription_blocked{job="p",instance="b",shard="1",id="1",subscription="jobs",reason="no-consumer"}
        values: _x10 1x9 stale
      - series: posthouse_leader_leading{job="p",instance="c",shard="2"}
        values: 1x25
      - series: posthouse_leader_subscription_blocked{job="p",instance="c",shard="2",id="2",reason="no-consumer"}
        values: 1x25
      - series: posthouse_leader_subscription_work_queue{job="p",instance="c",shard="2",id="3"}
        values: 1x25
      - series: posthouse_leader_subscription_blocked{job="p",instance="c",shard="2",id="3",reason="no-consumer"}
        values: 1x8 stale 1x8 stale 1x5
    alert_rule_test:
      - {alertname: PosthouseQueueHasNoConsumers, eval_time: 14m, exp_alerts: []}
      - alertname: PosthouseQueueHasNoConsumers
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, job: p, id: 1, subscription: jobs}
            exp_annotations:
              summary: Queue jobs has a backlog and no consumers.
              runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousequeuehasnoconsumers
      - {alertname: PosthouseQueueHasNoConsumers, eval_time: 20m, exp_alerts: []}

  - name: 1 is stuck across a leader change, 2 is behind but progresses, 3 has no consumer, 4 is idle, and 5 only waits
    interval: 1m
    input_series:
      - series: posthouse_leader_subscription_oldest_message_age_seconds{job="p",instance="a",id="1",owner="bob",subscription="jobs"}
        values: 0+60x17 stale
      - series: posthouse_leader_subscription_acknowledged_messages_total{job="p",instance="a",id="1",owner="bob",subscription="jobs"}
        values: 7x17 stale
      - series: posthouse_leader_subscription_oldest_message_age_seconds{job="p",instance="b",id="1",owner="bob",subscription="jobs"}
        values: _x19 1140+60x5
      - series: posthouse_leader_subscription_acknowledged_messages_total{job="p",instance="b",id="1",owner="bob",subscription="jobs"}
        values: _x19 7x5
      - {series: 'posthouse_leader_subscription_oldest_message_age_seconds{job="p",instance="a",id="2"}', values: 0+60x25}
      - {series: 'posthouse_leader_subscription_acknowledged_messages_total{job="p",instance="a",id="2"}', values: 0+1x25}
      - {series: 'posthouse_leader_subscription_oldest_message_age_seconds{job="p",instance="a",id="3"}', values: 0+60x25}
      - {series: 'posthouse_leader_subscription_acknowledged_messages_total{job="p",instance="a",id="3"}', values: 0x25}
      - {series: 'posthouse_leader_subscription_blocked{job="p",instance="a",id="3",reason="no-consumer"}', values: 1x25}
      - {series: 'posthouse_leader_subscription_oldest_message_age_seconds{job="p",instance="a",id="4"}', values: 0x25}
      - {series: 'posthouse_leader_subscription_acknowledged_messages_total{job="p",instance="a",id="4"}', values: 7x25}
      - {series: 'posthouse_leader_subscription_blocked{job="p",id="1",reason="delayed"}', values: 1x25}
      - {series: 'posthouse_leader_subscription_blocked{job="p",id="1",reason="unacknowledged"}', values: 1x25}
      - {series: 'posthouse_leader_subscription_oldest_message_age_seconds{job="p",instance="a",id="5"}', values: 0+60x25}
      - {series: 'posthouse_leader_subscription_acknowledged_messages_total{job="p",instance="a",id="5"}', values: 0x25}
      - {series: 'posthouse_leader_subscription_blocked{job="p",instance="a",id="5",reason="delayed"}', values: 1x25}
      - {series: 'posthouse_leader_subscription_blocked{job="p",instance="a",id="5",reason="full"}', values: 1x25}
    alert_rule_test:
      - {alertname: PosthouseSubscriptionStuck, eval_time: 20m, exp_alerts: []}
      - alertname: PosthouseSubscriptionStuck
        eval_time: 21m
        exp_alerts:
          - exp_labels: {severity: warning, job: p, id: 1, owner: bob, subscription: jobs}
            exp_annotations:
              summary: Subscription jobs of bob makes no progress.
              runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousesubscriptionstuck

  - name: a consumer of 1 is hung, and those of 2 always have a job of a few minutes
    interval: 1m
    input_series:
      - {series: 'posthouse_leader_subscription_slow_consumer_seconds{job="p",id="1",owner="bob",subscription="jobs"}', values: 10+60x15}
      - {series: 'posthouse_leader_subscription_slow_consumer_seconds{job="p",id="2"}', values: 200x15}
    alert_rule_test:
      - {alertname: PosthouseConsumerHung, eval_time: 9m, exp_alerts: []}
      - alertname: PosthouseConsumerHung
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: warning, job: p, id: 1, owner: bob, subscription: jobs}
            exp_annotations:
              summary: A consumer of subscription jobs of bob seems hung.
              runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthouseconsumerhung

  - name: a failing message holds back one subscription for long, and another briefly
    interval: 1m
    input_series:
      - {series: 'posthouse_leader_subscription_blocked{job="p",id="1",owner="bob",subscription="jobs",reason="held"}', values: 1x9}
      - {series: 'posthouse_leader_subscription_blocked{job="p",id="2",reason="held"}', values: 1 stale}
      - {series: 'posthouse_leader_subscription_blocked{job="p",id="3",reason="backoff"}', values: 1x9}
    alert_rule_test:
      - {alertname: PosthouseMessagesHeldBack, eval_time: 4m, exp_alerts: []}
      - alertname: PosthouseMessagesHeldBack
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, job: p, id: 1, owner: bob, subscription: jobs, reason: held}
            exp_annotations:
              summary: Subscription jobs of bob holds back messages (held).
              runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousemessagesheldback

  - name: one rejected message is dropped, and those at max-deliveries become dead letters
    interval: 1m
    input_series:
      - {series: 'posthouse_leader_dropped_total{job="p", cause="rejected"}', values: 0x4 1x20}
      - {series: 'posthouse_leader_dead_letters_total{job="p", cause="rejected"}', values: 0x25}
      - {series: 'posthouse_leader_dropped_total{job="p", cause="max-deliveries"}', values: 0+5x25}
      - {series: 'posthouse_leader_dead_letters_total{job="p", cause="max-deliveries"}', values: 0+5x25}
    alert_rule_test:
      - {alertname: PosthouseFailedMessagesDropped, eval_time: 4m, exp_alerts: []}
      - alertname: PosthouseFailedMessagesDropped
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: warning, job: p, cause: rejected}
            exp_annotations:
              summary: p drops messages with the cause rejected, for lack of a dead-letter address.
              runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousefailedmessagesdropped

  - name: one dead letter; requeued messages do not count
    interval: 1m
    input_series:
      - {series: 'posthouse_leader_dead_letters_total{job="posthouse", instance="a", cause="rejected"}', values: 0x4 1x20}
      - {series: 'posthouse_leader_dead_letters_total{job="posthouse", instance="a", cause="requeued"}', values: 0+1x25}
    alert_rule_test:
      - {alertname: PosthouseDeadLetters, eval_time: 4m, exp_alerts: []}
      - alertname: PosthouseDeadLetters
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, job: posthouse, cause: rejected}
            exp_annotations:
              summary: posthouse has new dead letters with the cause rejected.
              runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousedeadletters
      - {alertname: PosthouseDeadLetters, eval_time: 25m, exp_alerts: []}

  - name: one cluster is scraped without names, and another with them
    interval: 1m
    input_series:
      - {series: 'posthouse_leader_backlog_messages{job="totals", instance="a", shard="1"}', values: 7x10}
      - {series: 'posthouse_leader_backlog_messages{job="names", instance="a", shard="1"}', values: 7x10}
      - {series: 'posthouse_leader_subscription_backlog_messages{job="names", instance="a", shard="1", id="1"}', values: 7x10}
    alert_rule_test:
      - {alertname: PosthouseSubscriptionsNotMonitored, eval_time: 4m, exp_alerts: []}
      - alertname: PosthouseSubscriptionsNotMonitored
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, job: totals}
            exp_annotations:
              summary: Prometheus gets only the totals of totals, so no alert covers its subscriptions.
              runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousesubscriptionsnotmonitored

  - name: a broker rule stays down while it moves to another node, and another is blocked
    interval: 1m
    input_series:
      - {series: 'posthouse_broker_state{job="p", instance="a", rule="jobs", broker="rabbit", state="down"}', values: 0 1 1 stale}
      - {series: 'posthouse_broker_state{job="p", instance="b", rule="jobs", broker="rabbit", state="down"}', values: _x3 1 1 0x10}
      - {series: 'posthouse_broker_state{job="p", instance="a", rule="audit", broker="rabbit", state="blocked"}', values: 1x15}
    alert_rule_test:
      - {alertname: PosthouseBrokerDown, eval_time: 2m, exp_alerts: []}
      - alertname: PosthouseBrokerDown
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: warning, job: p, rule: jobs, broker: rabbit}
            exp_annotations:
              summary: Rule jobs is not connected to broker rabbit.
              runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousebrokerdown
      - {alertname: PosthouseBrokerDown, eval_time: 6m, exp_alerts: []}
      - {alertname: PosthouseBrokerBlocked, eval_time: 9m, exp_alerts: []}
      - alertname: PosthouseBrokerBlocked
        eval_time: 11m
        exp_alerts:
          - exp_labels: {severity: warning, job: p, rule: audit, broker: rabbit}
            exp_annotations:
              summary: Rule audit of broker rabbit cannot deliver its messages.
              runbook_url: https://github.com/posthouse/posthouse/blob/main/deploy/docs/guides/alerts.md#posthousebrokerblocked
