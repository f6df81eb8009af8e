# For `promtool test rules`. In each case all is well for half an hour; then one alert, and no other, must fire.
rule_files: [../../deploy/monitoring/alerts.yaml]
tests:
  - interval: 1m
    input_series:
      - {series: 'ray_concoord_has_leader{ensemble="e"}', values: 1x30 stale}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 30m}
      - expr: count by (alertname, ensemble) (ALERTS{alertstate="firing"})
        eval_time: 55m
        exp_samples: [{labels: '{alertname="ConcoordDown",ensemble="e"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'ray_concoord_has_leader{ensemble="e"}', values: 1x30 0x30}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 30m}
      - expr: count by (alertname, ensemble) (ALERTS{alertstate="firing"})
        eval_time: 55m
        exp_samples: [{labels: '{alertname="ConcoordNoLeader",ensemble="e"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'ray_concoord_members_down{ensemble="e"}', values: 0x30 2x30}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 30m}
      - expr: count by (alertname, ensemble) (ALERTS{alertstate="firing"})
        eval_time: 55m
        exp_samples: [{labels: '{alertname="ConcoordMembersDown",ensemble="e"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'ray_concoord_node_failures_tolerated{ensemble="e"}', values: 1x30 0x30}
      - {series: 'ray_concoord_stays_on_head{ensemble="e"}', values: 0x60}
      - {series: 'ray_concoord_node_failures_tolerated{ensemble="autoscaled"}', values: 0x60}
      - {series: 'ray_concoord_stays_on_head{ensemble="autoscaled"}', values: 1x60}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 30m}
      - expr: count by (alertname, ensemble) (ALERTS{alertstate="firing"})
        eval_time: 55m
        exp_samples: [{labels: '{alertname="ConcoordNoFaultTolerance",ensemble="e"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'ray_concoord_elections_total{ensemble="e"}', values: 0x20 1x9 1+1x30}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 30m}
      - expr: count by (alertname, ensemble) (ALERTS{alertstate="firing"})
        eval_time: 55m
        exp_samples: [{labels: '{alertname="ConcoordFrequentElections",ensemble="e"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'ray_concoord_commit_duration_seconds_bucket{ensemble="e",le="0.256"}', values: 0+10x30 310x30}
      - {series: 'ray_concoord_commit_duration_seconds_bucket{ensemble="e",le="1.024"}', values: 0+10x61}
      - {series: 'ray_concoord_commit_duration_seconds_bucket{ensemble="e",le="+Inf"}', values: 0+10x61}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 30m}
      - expr: count by (alertname, ensemble) (ALERTS{alertstate="firing"})
        eval_time: 55m
        exp_samples: [{labels: '{alertname="ConcoordSlowCommits",ensemble="e"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'ray_concoord_executor_busy_seconds_total{ensemble="e"}', values: 0+20x30 655+55x30}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 30m}
      - expr: count by (alertname, ensemble) (ALERTS{alertstate="firing"})
        eval_time: 55m
        exp_samples: [{labels: '{alertname="ConcoordExecutorBusy",ensemble="e"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'ray_concoord_sync_duration_seconds_bucket{ensemble="e",le="0.256"}', values: 0+10x30 310x30}
      - {series: 'ray_concoord_sync_duration_seconds_bucket{ensemble="e",le="1.024"}', values: 0+10x61}
      - {series: 'ray_concoord_sync_duration_seconds_bucket{ensemble="e",le="+Inf"}', values: 0+10x61}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 30m}
      - expr: count by (alertname, ensemble) (ALERTS{alertstate="firing"})
        eval_time: 55m
        exp_samples: [{labels: '{alertname="ConcoordSlowDisk",ensemble="e"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'ray_concoord_replica_lag_slots{ensemble="e"}', values: 500x30 20000x30}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 30m}
      - expr: count by (alertname, ensemble) (ALERTS{alertstate="firing"})
        eval_time: 55m
        exp_samples: [{labels: '{alertname="ConcoordReplicaLagging",ensemble="e"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'ray_concoord_log_size_bytes{ensemble="e"}', values: 50x30 90x30}
      - {series: 'ray_concoord_log_limit_bytes{ensemble="e"}', values: 100x61}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 30m}
      - expr: count by (alertname, ensemble) (ALERTS{alertstate="firing"})
        eval_time: 55m
        exp_samples: [{labels: '{alertname="ConcoordLogNearlyFull",ensemble="e"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'ray_concoord_limit_used_ratio{ensemble="e",limit="max_objects"}', values: 0.79x30 0.8x30}
      - {series: 'ray_concoord_limit_used_ratio{ensemble="e",limit="max_sessions"}', values: 0.5x61}
      - {series: 'ray_concoord_limit_used_ratio{ensemble="e",limit="max_log_bytes"}', values: 0.9x61}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 30m}
      - expr: count by (alertname, ensemble) (ALERTS{alertstate="firing"})
        eval_time: 55m
        exp_samples: [{labels: '{alertname="ConcoordLimitNear",ensemble="e"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'ray_concoord_certificate_life_used_ratio{ensemble="e",member="replica-0"}', values: 0.89x30 0.9x30}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 30m}
      - expr: count by (alertname, ensemble) (ALERTS{alertstate="firing"})
        eval_time: 55m
        exp_samples: [{labels: '{alertname="ConcoordCertificateEnding",ensemble="e"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'ray_concoord_memory_used_bytes{ensemble="e",member="replica-0"}', values: 40x30 60x30}
      - {series: 'ray_concoord_memory_left_bytes{ensemble="e",member="replica-0"}', values: 100x61}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 30m}
      - expr: count by (alertname, ensemble) (ALERTS{alertstate="firing"})
        eval_time: 55m
        exp_samples: [{labels: '{alertname="ConcoordMemoryLow",ensemble="e"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'ray_concoord_refusals_total{ensemble="e",reason="Busy"}', values: 0x30 0+60x30}
      - {series: 'ray_concoord_refusals_total{ensemble="e",reason="CallTimeout"}', values: 0+60x61}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 30m}
      - expr: count by (alertname, ensemble) (ALERTS{alertstate="firing"})
        eval_time: 55m
        exp_samples: [{labels: '{alertname="ConcoordOverloaded",ensemble="e"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'ray_concoord_session_expiries_total{ensemble="e",cause="silent"}', values: 0x30 0+1x30}
      - {series: 'ray_concoord_session_expiries_total{ensemble="e",cause="died"}', values: 0+9x61}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 30m}
      - expr: count by (alertname, ensemble) (ALERTS{alertstate="firing"})
        eval_time: 55m
        exp_samples: [{labels: '{alertname="ConcoordSessionsExpiring",ensemble="e"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'ray_concoord_archive_lag_seconds{ensemble="e"}', values: 1x30 60+60x30}
      - {series: 'ray_concoord_archive_failing{ensemble="e"}', values: 0x40 1x20}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 30m}
      - expr: count by (alertname, ensemble) (ALERTS{alertstate="firing"})
        eval_time: 55m
        exp_samples: [{labels: '{alertname="ConcoordArchiveBehind",ensemble="e"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'ray_concoord_objects_with_other_answers{ensemble="e"}', values: 0x30 1x30}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 30m}
      - expr: count by (alertname, ensemble) (ALERTS{alertstate="firing"})
        eval_time: 55m
        exp_samples: [{labels: '{alertname="ConcoordAnswersDiffer",ensemble="e"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'ray_concoord_quarantined_objects{ensemble="e"}', values: 0x30 1x30}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 30m}
      - expr: count by (alertname, ensemble) (ALERTS{alertstate="firing"})
        eval_time: 55m
        exp_samples: [{labels: '{alertname="ConcoordObjectQuarantined",ensemble="e"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'ray_concoord_object_depth{ensemble="e",object="bad"}', values: 5x30 5+10x30}
      - {series: 'ray_concoord_object_oldest_item_seconds{ensemble="e",object="bad"}', values: 1x30 60+60x30}
      - {series: 'ray_concoord_object_depth{ensemble="e",object="draining"}', values: 9000-100x60}
      - {series: 'ray_concoord_object_oldest_item_seconds{ensemble="e",object="draining"}', values: 600+60x60}
      - {series: 'ray_concoord_object_depth{ensemble="e",object="fast"}', values: 5+1x60}
      - {series: 'ray_concoord_object_oldest_item_seconds{ensemble="e",object="fast"}', values: 1x60}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 30m}
      - expr: count by (alertname, ensemble, object) (ALERTS{alertstate="firing"})
        eval_time: 55m
        exp_samples: [{labels: '{alertname="ConcoordBacklogGrowing",ensemble="e",object="bad"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'ray_concoord_object_dead_letters{ensemble="e",object="bad"}', values: 0x30 2x30}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 30m}
      - expr: count by (alertname, ensemble, object) (ALERTS{alertstate="firing"})
        eval_time: 55m
        exp_samples: [{labels: '{alertname="ConcoordDeadLetters",ensemble="e",object="bad"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'ray_concoord_object_longest_hold_seconds{ensemble="e",object="bad"}', values: 1x30 60+60x30}
      - {series: 'ray_concoord_object_waiters{ensemble="e",object="bad"}', values: 1x60}
      - {series: 'ray_concoord_object_longest_hold_seconds{ensemble="e",object="unwanted"}', values: 0+60x60}
      - {series: 'ray_concoord_object_waiters{ensemble="e",object="unwanted"}', values: 0x60}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 30m}
      - expr: count by (alertname, ensemble, object) (ALERTS{alertstate="firing"})
        eval_time: 55m
        exp_samples: [{labels: '{alertname="ConcoordLockHeldTooLong",ensemble="e",object="bad"}', value: 1}]
