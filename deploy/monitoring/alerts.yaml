# Alert rules for Prometheus, modelled on etcd's. docs/monitoring.md explains the metrics.
groups:
  - name: concoord
    rules:
      - alert: ConcoordDown
        expr: group by (ensemble) (last_over_time(ray_concoord_has_leader[1h])) unless group by (ensemble) (ray_concoord_has_leader)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "No replica of ensemble {{ $labels.ensemble }} reports metrics any more."
          description: "It was shut down, its Ray cluster is gone, or Prometheus cannot reach it. This alert ends after an hour."

      - alert: ConcoordNoLeader
        expr: max by (ensemble) (ray_concoord_has_leader) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Ensemble {{ $labels.ensemble }} has no leader, and answers no call."
          description: "Run `concoord status`, which names the missing members."

      - alert: ConcoordMembersDown
        expr: max by (ensemble) (ray_concoord_members_down) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} members of ensemble {{ $labels.ensemble }} are down."
          description: "Run `concoord status`, which says whether they lack a node or a disk."

      # Not for members that stay on the head of an autoscaling cluster: more nodes would not help, and Ray ends with the head.
      - alert: ConcoordNoFaultTolerance
        expr: min by (ensemble) (ray_concoord_node_failures_tolerated) < 1 unless max by (ensemble) (ray_concoord_stays_on_head) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Ensemble {{ $labels.ensemble }} would not survive the loss of a node."
          description: "Stop any rollout, and add nodes that may have members."

      - alert: ConcoordFrequentElections
        expr: sum by (ensemble) (increase(ray_concoord_elections_total[15m])) >= 4
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The leader of ensemble {{ $labels.ensemble }} keeps changing."
          description: "Look for overloaded nodes, and for a network that connects only some of them."

      - alert: ConcoordSlowCommits
        expr: histogram_quantile(0.99, sum by (ensemble, le) (rate(ray_concoord_commit_duration_seconds_bucket[5m]))) > 0.256
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Commits of ensemble {{ $labels.ensemble }} are slow."
          description: "Look at the acceptors' disks, the network, and methods that take long."

      - alert: ConcoordExecutorBusy
        expr: max by (ensemble) (rate(ray_concoord_executor_busy_seconds_total[5m])) > 0.5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The executor of ensemble {{ $labels.ensemble }} is busy {{ $value | humanizePercentage }} of the time, and calls wait for it."
          description: "Run `concoord status`, which names the methods that take the time. Give their class an ensemble of its own."

      - alert: ConcoordSlowDisk
        expr: histogram_quantile(0.99, sum by (ensemble, member, le) (rate(ray_concoord_sync_duration_seconds_bucket[5m]))) > 0.512
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.member }} of ensemble {{ $labels.ensemble }} is slow."
          description: "Give the storage directory a faster disk, or one of its own."

      - alert: ConcoordReplicaLagging
        expr: max by (ensemble, replica) (ray_concoord_replica_lag_slots) > 10000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Replica {{ $labels.replica }} of ensemble {{ $labels.ensemble }} is {{ $value }} slots behind."
          description: "Its node is too slow or too busy. `concoord drain` moves it to another."

      - alert: ConcoordLogNearlyFull
        expr: max by (ensemble) (ray_concoord_log_size_bytes / ray_concoord_log_limit_bytes) > 0.8
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The log of ensemble {{ $labels.ensemble }} is nearly full. Commands wait when it is."
          description: "Run `concoord status`, and look for a replica that is behind or cannot take a snapshot."

      - alert: ConcoordLimitNear
        expr: max by (ensemble, limit) (ray_concoord_limit_used_ratio{limit!="max_log_bytes"}) >= 0.8
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Ensemble {{ $labels.ensemble }} uses {{ $value | humanizePercentage }} of {{ $labels.limit }}. Calls fail at that limit."
          description: "`concoord status` says how to use less, and how concoord.restart() raises the limit."

      - alert: ConcoordCertificateEnding
        expr: max by (ensemble, member) (ray_concoord_certificate_life_used_ratio) >= 0.9
        labels: {severity: warning}
        annotations:
          summary: "The TLS certificate of {{ $labels.member }} of ensemble {{ $labels.ensemble }}, or that of its CA, ends soon."
          description: "Renew the files, and call concoord.restart(ENSEMBLE). `concoord status` has the date."

      - alert: ConcoordMemoryLow
        expr: max by (ensemble, member) (2 * ray_concoord_memory_used_bytes - ray_concoord_memory_left_bytes) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The node of {{ $labels.member }} of ensemble {{ $labels.ensemble }} has too little memory left for a snapshot."
          description: "Delete data, or give the node more free memory. Ray kills the members when none is left."

      - alert: ConcoordOverloaded
        expr: sum by (ensemble) (rate(ray_concoord_refusals_total{reason=~"Busy|Overloaded"}[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Ensemble {{ $labels.ensemble }} turns calls away."
          description: "Send fewer calls at once, or raise the limit that the callers' errors name."

      - alert: ConcoordSessionsExpiring
        expr: sum by (ensemble) (increase(ray_concoord_session_expiries_total{cause="silent"}[15m])) >= 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Clients of ensemble {{ $labels.ensemble }} keep losing their sessions, and so their locks."
          description: "They hang or are cut off for longer than session_ttl_s. `concoord web` names the latest that held or awaited something."

      - alert: ConcoordArchiveBehind
        expr: max by (ensemble) (ray_concoord_archive_lag_seconds) > 10 or max by (ensemble) (ray_concoord_archive_failing) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The archive of ensemble {{ $labels.ensemble }} is behind, or cannot be written."
          description: "Run `concoord status`, which has the store's error. With archive= alone, calls wait meanwhile. Otherwise do not delete the cluster until it has caught up."

      - alert: ConcoordAnswersDiffer
        expr: max by (ensemble) (ray_concoord_objects_with_other_answers) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Objects of ensemble {{ $labels.ensemble }} answer differently on each replica, so a failover may contradict their callers."
          description: "Run `concoord status`, which names each object, its attribute and its method. Remove the cause, and upgrade the object."

      - alert: ConcoordObjectQuarantined
        expr: max by (ensemble) (ray_concoord_quarantined_objects) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} objects of ensemble {{ $labels.ensemble }} are in quarantine, and answer no call."
          description: "Run `concoord status`, which names each object, its method and the cause."

      - alert: ConcoordBacklogGrowing
        expr: >-
          delta(max by (ensemble, object) (ray_concoord_object_depth)[10m:1m]) > 0
          and max by (ensemble, object) (ray_concoord_object_oldest_item_seconds) > 300
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The queue {{ $labels.object }} of ensemble {{ $labels.ensemble }} keeps growing, and items wait for over five minutes."
          description: "Add consumers, or find the stuck ones with `concoord ps`."

      - alert: ConcoordDeadLetters
        expr: max by (ensemble, object) (ray_concoord_object_dead_letters) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The queue {{ $labels.object }} of ensemble {{ $labels.ensemble }} has {{ $value }} dead letters."
          description: "Read their reasons with the queue's dead_letters(). Then call redrive() or discard_dead_letters()."

      - alert: ConcoordLockHeldTooLong
        expr: >-
          max by (ensemble, object) (ray_concoord_object_longest_hold_seconds) > 600
          and max by (ensemble, object) (ray_concoord_object_waiters) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.object }} of ensemble {{ $labels.ensemble }} has been held for {{ $value | humanizeDuration }}, and calls wait for it."
          description: "Run `concoord ps`, which names the holder. If it hangs, end it, or run `concoord kill-session`."
