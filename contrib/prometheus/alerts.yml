# Alert rules for MooseNG; see docs/metrics.md. Test them with `promtool test rules alerts-test.yml`.
#
# Every expression is one line that ends in a comparison with a number. The suite `prometheus` checks that the part
# before it returns data from a real cluster.
groups:
  # One alert for each condition of `mooseng health`. `mooseng health explain ID` gives the remedy.
  - name: mooseng-health
    rules:
      - alert: MooseNGNoLeader
        expr: max by (cluster) (mooseng_raft_is_leader or up{job="mooseng"} * 0) == 0
        for: 1m
        labels: {severity: critical, health_id: NO_LEADER}
        annotations:
          summary: "No master is known to lead."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGMasterDown
        expr: max by (cluster) (mooseng_health_conditions{id="MASTER_DOWN", severity="warning"}) > 0
        for: 2m
        labels: {severity: warning, health_id: MASTER_DOWN}
        annotations:
          summary: "A master is unreachable."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGMasterDownCritical
        expr: max by (cluster) (mooseng_health_conditions{id="MASTER_DOWN", severity="error"}) > 0
        for: 1m
        labels: {severity: critical, health_id: MASTER_DOWN}
        annotations:
          summary: "A master is unreachable, and the next failure stops the cluster."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGMasterLagging
        expr: max by (cluster) (mooseng_health_conditions{id="MASTER_LAGGING"}) > 0
        for: 10m
        labels: {severity: warning, health_id: MASTER_LAGGING}
        annotations:
          summary: "A master lags behind the leader."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGMasterCannotServe
        expr: max by (cluster) (mooseng_health_conditions{id="MASTER_CANNOT_SERVE"}) > 0
        for: 2m
        labels: {severity: warning, health_id: MASTER_CANNOT_SERVE}
        annotations:
          summary: "A master cannot serve clients or chunkservers, because of its network or its clock."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGMetadataDiskFull
        expr: max by (cluster) (mooseng_health_conditions{id="METADATA_DISK_FULL", severity="warning"}) > 0
        for: 10m
        labels: {severity: warning, health_id: METADATA_DISK_FULL}
        annotations:
          summary: "A master's metadata disk is filling up."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGMetadataDiskFullCritical
        expr: max by (cluster) (mooseng_health_conditions{id="METADATA_DISK_FULL", severity="error"}) > 0
        for: 1m
        labels: {severity: critical, health_id: METADATA_DISK_FULL}
        annotations:
          summary: "A master's metadata disk is nearly full."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGMetadataDamaged
        expr: max by (cluster) (mooseng_health_conditions{id="METADATA_DAMAGED"}) > 0
        for: 1m
        labels: {severity: critical, health_id: METADATA_DAMAGED}
        annotations:
          summary: "A master's metadata store is damaged."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGClockSkew
        expr: max by (cluster) (mooseng_health_conditions{id="CLOCK_SKEW"}) > 0
        for: 5m
        labels: {severity: warning, health_id: CLOCK_SKEW}
        annotations:
          summary: "A machine's clock differs from the others."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGPathBroken
        expr: max by (cluster) (mooseng_health_conditions{id="PATH_BROKEN"}) > 0
        for: 2m
        labels: {severity: warning, health_id: PATH_BROKEN}
        annotations:
          summary: "A client or a server cannot reach a server that is up."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGPathDropsLargePackets
        expr: max by (cluster) (mooseng_health_conditions{id="PATH_DROPS_LARGE_PACKETS"}) > 0
        for: 5m
        labels: {severity: warning, health_id: PATH_DROPS_LARGE_PACKETS}
        annotations:
          summary: "A network path loses large packets."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGStorageNetworkDown
        expr: max by (cluster) (mooseng_health_conditions{id="STORAGE_NETWORK_DOWN"}) > 0
        for: 2m
        labels: {severity: warning, health_id: STORAGE_NETWORK_DOWN}
        annotations:
          summary: "A server cannot reach another on the storage network."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGNameUnresolved
        expr: max by (cluster) (mooseng_health_conditions{id="NAME_UNRESOLVED"}) > 0
        for: 5m
        labels: {severity: warning, health_id: NAME_UNRESOLVED}
        annotations:
          summary: "Lookups of a server's host name fail or are slow."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGServerDown
        expr: max by (cluster) (mooseng_health_conditions{id="SERVER_DOWN"}) > 0
        for: 2m
        labels: {severity: warning, health_id: SERVER_DOWN}
        annotations:
          summary: "A chunkserver is unreachable."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGDiskFailed
        expr: max by (cluster) (mooseng_health_conditions{id="DISK_FAILED"}) > 0
        for: 1m
        labels: {severity: warning, health_id: DISK_FAILED}
        annotations:
          summary: "A disk has failed."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGDiskFull
        expr: max by (cluster) (mooseng_health_conditions{id="DISK_FULL"}) > 0
        for: 5m
        labels: {severity: warning, health_id: DISK_FULL}
        annotations:
          summary: "A chunkserver's disk is full."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGDiskSlow
        expr: max by (cluster) (mooseng_health_conditions{id="DISK_SLOW"}) > 0
        for: 5m
        labels: {severity: warning, health_id: DISK_SLOW}
        annotations:
          summary: "A disk is slow or hangs."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGServerSlow
        expr: max by (cluster) (mooseng_health_conditions{id="SERVER_SLOW"}) > 0
        for: 5m
        labels: {severity: warning, health_id: SERVER_SLOW}
        annotations:
          summary: "A chunkserver or its link is slow."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGContainersSkipped
        expr: max by (cluster) (mooseng_health_conditions{id="CONTAINERS_SKIPPED"}) > 0
        for: 5m
        labels: {severity: warning, health_id: CONTAINERS_SKIPPED}
        annotations:
          summary: "A chunkserver has skipped containers of small files."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGScrubOverdue
        expr: max by (cluster) (mooseng_health_conditions{id="SCRUB_OVERDUE"}) > 0
        for: 1h
        labels: {severity: warning, health_id: SCRUB_OVERDUE}
        annotations:
          summary: "A chunkserver's scrub is overdue."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGChunksMissing
        expr: max by (cluster) (mooseng_health_conditions{id="CHUNKS_MISSING"}) > 0
        for: 1m
        labels: {severity: critical, health_id: CHUNKS_MISSING}
        annotations:
          summary: "Chunks are unreadable."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGChunksEndangered
        expr: max by (cluster) (mooseng_health_conditions{id="CHUNKS_ENDANGERED"}) > 0
        for: 5m
        labels: {severity: critical, health_id: CHUNKS_ENDANGERED}
        annotations:
          summary: "Chunks have one copy left."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGChunksUnderGoal
        expr: max by (cluster) (mooseng_health_conditions{id="CHUNKS_UNDER_GOAL"}) > 0
        for: 1h
        labels: {severity: warning, health_id: CHUNKS_UNDER_GOAL}
        annotations:
          summary: "Chunks have fewer copies than their goal."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGBackupOverdue
        expr: max by (cluster) (mooseng_health_conditions{id="BACKUP_OVERDUE"}) > 0
        for: 1m
        labels: {severity: warning, health_id: BACKUP_OVERDUE}
        annotations:
          summary: "Scheduled metadata backups fail."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGMetadataRestored
        expr: max by (cluster) (mooseng_health_conditions{id="METADATA_RESTORED"}) > 0
        for: 1m
        labels: {severity: warning, health_id: METADATA_RESTORED}
        annotations:
          summary: "The metadata was restored, and deletion waits for a confirmation."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGChunksInDoubt
        expr: max by (cluster) (mooseng_health_conditions{id="CHUNKS_IN_DOUBT"}) > 0
        for: 30m
        labels: {severity: warning, health_id: CHUNKS_IN_DOUBT}
        annotations:
          summary: "Chunks have a copy that may lack writes."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGChunksNotCounted
        expr: max by (cluster) (mooseng_health_conditions{id="CHUNKS_NOT_COUNTED"}) > 0
        for: 30m
        labels: {severity: warning, health_id: CHUNKS_NOT_COUNTED}
        annotations:
          summary: "The leader has not checked all chunks."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGClassUnfulfilled
        expr: max by (cluster) (mooseng_health_conditions{id="CLASS_UNFULFILLED"}) > 0
        for: 15m
        labels: {severity: warning, health_id: CLASS_UNFULFILLED}
        annotations:
          summary: "The servers cannot meet the goal of a storage class."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGServerCloned
        expr: max by (cluster) (mooseng_health_conditions{id="SERVER_CLONED"}) > 0
        for: 1m
        labels: {severity: warning, health_id: SERVER_CLONED}
        annotations:
          summary: "A cloned chunkserver was refused."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGDataOnOneHost
        expr: max by (cluster) (mooseng_health_conditions{id="DATA_ON_ONE_HOST"}) > 0
        for: 1h
        labels: {severity: warning, health_id: DATA_ON_ONE_HOST}
        annotations:
          summary: "The failure of one host would make data unreadable."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGRepairStuck
        expr: max by (cluster) (mooseng_health_conditions{id="REPAIR_STUCK"}) > 0
        for: 15m
        labels: {severity: warning, health_id: REPAIR_STUCK}
        annotations:
          summary: "Chunks cannot be repaired or moved."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGWriteBackFailed
        expr: max by (cluster) (mooseng_health_conditions{id="WRITE_BACK_FAILED"}) > 0
        for: 1m
        labels: {severity: warning, health_id: WRITE_BACK_FAILED}
        annotations:
          summary: "A client could not store changes that it had accepted."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGMountUnsafe
        expr: max by (cluster) (mooseng_health_conditions{id="MOUNT_UNSAFE"}) > 0
        for: 1m
        labels: {severity: warning, health_id: MOUNT_UNSAFE}
        annotations:
          summary: "A mount's machine has unsafe settings."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGSessionHoldsSpace
        expr: max by (cluster) (mooseng_health_conditions{id="SESSION_HOLDS_SPACE"}) > 0
        for: 1h
        labels: {severity: warning, health_id: SESSION_HOLDS_SPACE}
        annotations:
          summary: "A lapsed session holds the space of deleted files."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGLostAndFound
        expr: max by (cluster) (mooseng_health_conditions{id="LOST_AND_FOUND"}) > 0
        for: 15m
        labels: {severity: warning, health_id: LOST_AND_FOUND}
        annotations:
          summary: "/lost+found has entries."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGRegionLost
        expr: max by (cluster) (mooseng_health_conditions{id="REGION_LOST"}) > 0
        for: 1m
        labels: {severity: critical, health_id: REGION_LOST}
        annotations:
          summary: "A region is lost."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGRegionDegraded
        expr: max by (cluster) (mooseng_health_conditions{id="REGION_DEGRADED"}) > 0
        for: 5m
        labels: {severity: warning, health_id: REGION_DEGRADED}
        annotations:
          summary: "Writes leave out a region."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGRegionRecovering
        expr: max by (cluster) (mooseng_health_conditions{id="REGION_RECOVERING"}) > 0
        for: 1h
        labels: {severity: warning, health_id: REGION_RECOVERING}
        annotations:
          summary: "Older chunks still depend on one region."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGRegionLink
        expr: max by (cluster) (mooseng_health_conditions{id="REGION_LINK"}) > 0
        for: 2m
        labels: {severity: warning, health_id: REGION_LINK}
        annotations:
          summary: "A link between regions is down."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGRegionLatency
        expr: max by (cluster) (mooseng_health_conditions{id="REGION_LATENCY"}) > 0
        for: 15m
        labels: {severity: warning, health_id: REGION_LATENCY}
        annotations:
          summary: "A link between regions is slower than the timers allow."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGRegionLayout
        expr: max by (cluster) (mooseng_health_conditions{id="REGION_LAYOUT"}) > 0
        for: 15m
        labels: {severity: warning, health_id: REGION_LAYOUT}
        annotations:
          summary: "The layout would not survive the loss of a region."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGCellNoLeader
        expr: max by (cluster) (mooseng_health_conditions{id="CELL_NO_LEADER"}) > 0
        for: 1m
        labels: {severity: critical, health_id: CELL_NO_LEADER}
        annotations:
          summary: "A cell has no leader, or is cut off."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGCellVoterDown
        expr: max by (cluster) (mooseng_health_conditions{id="CELL_VOTER_DOWN"}) > 0
        for: 2m
        labels: {severity: warning, health_id: CELL_VOTER_DOWN}
        annotations:
          summary: "A voter of a cell is unreachable."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGCellOneVoter
        expr: max by (cluster) (mooseng_health_conditions{id="CELL_ONE_VOTER"}) > 0
        for: 15m
        labels: {severity: warning, health_id: CELL_ONE_VOTER}
        annotations:
          summary: "A recovered cell still has one voter."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGQuotaNearLimit
        expr: max by (cluster) (mooseng_health_conditions{id="QUOTA_NEAR_LIMIT"}) > 0
        for: 15m
        labels: {severity: warning, health_id: QUOTA_NEAR_LIMIT}
        annotations:
          summary: "A quota is nearly used up."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGSnapshotOverdue
        expr: max by (cluster) (mooseng_health_conditions{id="SNAPSHOT_OVERDUE"}) > 0
        for: 15m
        labels: {severity: warning, health_id: SNAPSHOT_OVERDUE}
        annotations:
          summary: "A scheduled snapshot is overdue."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGCellPending
        expr: max by (cluster) (mooseng_health_conditions{id="CELL_PENDING"}) > 0
        for: 15m
        labels: {severity: warning, health_id: CELL_PENDING}
        annotations:
          summary: "The creation or removal of a cell does not finish."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGMirrorBehind
        expr: max by (cluster) (mooseng_health_conditions{id="MIRROR_BEHIND"}) > 0
        for: 5m
        labels: {severity: warning, health_id: MIRROR_BEHIND}
        annotations:
          summary: "A mirror lags behind its primary, or cannot complete its first round."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGMemberBehind
        expr: max by (cluster) (mooseng_health_conditions{id="MEMBER_BEHIND"}) > 0
        for: 5m
        labels: {severity: warning, health_id: MEMBER_BEHIND}
        annotations:
          summary: "A member of a shared directory lags behind another."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGMemberClockAhead
        expr: max by (cluster) (mooseng_health_conditions{id="MEMBER_CLOCK_AHEAD"}) > 0
        for: 5m
        labels: {severity: warning, health_id: MEMBER_CLOCK_AHEAD}
        annotations:
          summary: "The clock of a member of a shared directory is far ahead."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGConflictsUnresolved
        expr: max by (cluster) (mooseng_health_conditions{id="CONFLICTS_UNRESOLVED"}) > 0
        for: 1h
        labels: {severity: warning, health_id: CONFLICTS_UNRESOLVED}
        annotations:
          summary: "A shared directory has conflict files."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGCertificateExpiring
        expr: max by (cluster) (mooseng_health_conditions{id="CERTIFICATE_EXPIRING"}) > 0
        for: 15m
        labels: {severity: warning, health_id: CERTIFICATE_EXPIRING}
        annotations:
          summary: "A certificate is overdue for renewal."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGCertificateExpired
        expr: max by (cluster) (mooseng_health_conditions{id="CERTIFICATE_EXPIRED"}) > 0
        for: 5m
        labels: {severity: warning, health_id: CERTIFICATE_EXPIRED}
        annotations:
          summary: "A certificate has expired."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - alert: MooseNGCaExpiring
        expr: max by (cluster) (mooseng_health_conditions{id="CA_EXPIRING"}) > 0
        for: 1h
        labels: {severity: warning, health_id: CA_EXPIRING}
        annotations:
          summary: "The certificate authority is about to expire."
          runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions

  # What `mooseng health` does not see.
  - name: mooseng-daemons
    rules:
      - alert: MooseNGDaemonDown
        expr: up{job="mooseng"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer scrapes."
          runbook_url: file:///usr/share/doc/mooseng/docs/metrics.md#alerts
      - alert: MooseNGDaemonNotReady
        expr: mooseng_ready == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} runs, but is not ready."
          runbook_url: file:///usr/share/doc/mooseng/docs/metrics.md#alerts
      - alert: MooseNGLeaderFlapping
        expr: max by (cluster) (increase(mooseng_raft_leader_changes_total[15m])) > 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The leader changes often."
          runbook_url: file:///usr/share/doc/mooseng/docs/metrics.md#alerts
      - alert: MooseNGSlowLog
        expr: histogram_quantile(0.99, sum by (cluster, instance, le) (rate(mooseng_raft_log_write_duration_seconds_bucket[5m]))) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The metadata disk of {{ $labels.instance }} is slow."
          runbook_url: file:///usr/share/doc/mooseng/docs/metrics.md#alerts
      - alert: MooseNGLowSpace
        expr: mooseng_cluster_free_bytes / mooseng_cluster_capacity_bytes < 0.1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Less than 10 % of the capacity is free."
          runbook_url: file:///usr/share/doc/mooseng/docs/metrics.md#alerts
      - alert: MooseNGOutOfSpace
        expr: mooseng_cluster_free_bytes / mooseng_cluster_capacity_bytes < 0.02
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Less than 2 % of the capacity is free."
          runbook_url: file:///usr/share/doc/mooseng/docs/metrics.md#alerts
      - alert: MooseNGDamagedCopies
        expr: increase(mooseng_disk_damaged_copies_total[1h]) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} found damaged copies on {{ $labels.disk }}."
          runbook_url: file:///usr/share/doc/mooseng/docs/metrics.md#alerts
      - alert: MooseNGRepairFailing
        expr: sum by (cluster) (rate(mooseng_repair_fetches_total{outcome="failed"}[10m])) > 0.1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Fetches for repair keep failing."
          runbook_url: file:///usr/share/doc/mooseng/docs/metrics.md#alerts
      - alert: MooseNGMountStalled
        expr: mooseng_mount_master_wait_seconds > 30
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is waiting for the masters."
          runbook_url: file:///usr/share/doc/mooseng/docs/metrics.md#alerts
      - alert: MooseNGSessionLost
        expr: increase(mooseng_mount_sessions_lost_total[15m]) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has lost its session."
          runbook_url: file:///usr/share/doc/mooseng/docs/metrics.md#alerts
      - alert: MooseNGFewDescriptors
        expr: process_open_fds{job="mooseng"} / process_max_fds{job="mooseng"} > 0.9
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is running out of file descriptors."
          runbook_url: file:///usr/share/doc/mooseng/docs/metrics.md#alerts
