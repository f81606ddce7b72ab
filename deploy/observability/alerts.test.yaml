# promtool test rules alerts.test.yaml
#
# Series have one value per minute: `1x20` is 1 for 20 minutes, `0+8x20` grows by 8 a minute.
# Each test names all alerts that fire.
rule_files: [alerts.yaml]
evaluation_interval: 1m

tests:
- name: a healthy cluster that is busy and full fires no alert
  interval: 1m
  input_series:
  - &up {series: 'up{job="weir"}', values: 1x1500}
  - {series: 'weir_requests_seconds_count{service="Fetch",code="OK"}', values: 0+900x1500}
  - {series: 'weir_requests_seconds_count{service="Fetch",code="NOT_FOUND"}', values: 0+100x1500}
  - {series: 'weir_requests_seconds_count{service="Fetch",code="UNAVAILABLE"}', values: 0+5x1500}
  - {series: 'weir_requests_seconds_count{service="Peer",code="UNAVAILABLE"}', values: 0+100x1500}
  - {series: 'weir_cache_lookups_total{result="hit"}', values: 0+900x1500}
  - {series: 'weir_cache_lookups_total{result="incomplete"}', values: 0+9x1500}
  - {series: 'weir_cache_lookups_total{result="unreachable"}', values: 0+5x1500}
  - {series: 'weir_refusing', values: 0x1500}
  - {series: 'weir_unkept_pushes_total', values: 2x1500}
  - {series: 'weir_refused_connections_total', values: 2x1500}
  - {series: 'weir_slots{copies="full"}', values: 16384x1500}
  - {series: 'weir_slots{copies="one"}', values: 0x1500}
  - {series: 'weir_slots{copies="none"}', values: 0x1500}
  - {series: 'weir_leader_known', values: 1x1500}
  - {series: 'weir_members{state="active"}', values: 3x1500}
  - {series: 'weir_members{state="down"}', values: 0x1500}
  - {series: 'weir_volume_ok', values: 1x1500}
  - {series: 'weir_volume_stalled', values: 0x1500}
  - {series: 'weir_raft_ok', values: 1x1500}
  - {series: 'weir_state_reloads_total', values: 1x1500}
  - {series: 'weir_dropped_log_lines_total', values: 9x1500}
  - {series: 'weir_clock_offset_seconds', values: -2x1500}
  - {series: 'weir_scrub_damaged_total', values: 1x1500}
  - {series: 'weir_repair_errors', values: 0x1500}
  - {series: 'weir_repair_blobs_remaining', values: 0x1500}
  - {series: 'weir_promise_weaker', values: 0x1500}
  - {series: 'weir_epochs_alive', values: 1x1500}
  - {series: 'weir_term', values: 9x1500}
  - {series: 'weir_evicted_age_seconds', values: 2000000x1500}
  - {series: 'weir_evicted_blobs_total', values: 0+50x1500}
  - {series: 'weir_store_full_in_seconds', values: 600x1500}
  - {series: 'weir_retention_bytes{rule="pins",instance="a"}', values: 50x1500}
  - {series: 'weir_retention_bytes{rule="pins",instance="b"}', values: 50x1500}
  - {series: 'weir_retention_bytes{rule="no rule"}', values: 50x1500}
  - {series: 'weir_store_high_water_bytes', values: 300x1500}
  - {series: 'weir_raft_reserve_lacking_bytes', values: 0x1500}
  - {series: 'weir_certificate_expiry_timestamp_seconds', values: 5000000x1500}
  - {series: 'weir_certificate_failed_reloads_total', values: 0x1500}
  - {series: 'weir_build_info{version="1",instance="a"}', values: 1x1500}
  - {series: 'weir_build_info{version="1",instance="b"}', values: 1x1500}
  - {series: 'weir_build_info{version="2",cluster="other"}', values: 1x1500}
  promql_expr_test:
  - expr: count_over_time(ALERTS{alertstate="firing"}[25h])
    eval_time: 25h
    exp_samples: []

- name: a node that is down for ten minutes and catches up fires no alert
  interval: 1m
  input_series:
  - *up
  - {series: 'up{job="weir",instance="b"}', values: 1 0x10 1x200}
  - {series: 'weir_members{state="down"}', values: 0 1x10 0x200}
  - {series: 'weir_promise_weaker', values: 0 1x110 0x100}
  - {series: 'weir_leader_known', values: 1 0 1x200}
  - {series: 'weir_raft_ok', values: 1x10 0 0 1x200}
  - {series: 'weir_term', values: 1 2x200}
  - {series: 'weir_repair_errors', values: 0 1x10 0x200}
  - {series: 'weir_repair_blobs_remaining', values: 0x11 1000-10x100 0x100}
  promql_expr_test:
  - expr: count_over_time(ALERTS{alertstate="firing"}[25h])
    eval_time: 25h
    exp_samples: []

- interval: 1m
  input_series:
  - *up
  - {series: 'weir_requests_seconds_count{service="Fetch",code="OK"}', values: 0+984x20}
  - {series: 'weir_requests_seconds_count{service="Fetch",code="UNAVAILABLE"}', values: 0+8x20}
  - {series: 'weir_requests_seconds_count{service="http/cas",code="5xx"}', values: 0+8x20}
  - {series: 'weir_requests_seconds_count{service="Raft",code="OK"}', values: 0+9000x20}
  promql_expr_test:
  - expr: &firing count by (alertname) (ALERTS{alertstate="firing"})
    eval_time: 10m
    exp_samples: [{labels: '{alertname="WeirRequestsFail"}', value: 1}]

- interval: 1m
  input_series:
  - *up
  - {series: 'weir_cache_lookups_total{result="hit"}', values: 0+98x20}
  - {series: 'weir_cache_lookups_total{result="unreachable"}', values: 0+2x20}
  promql_expr_test:
  - expr: *firing
    eval_time: 10m
    exp_samples: [{labels: '{alertname="WeirLookupsFail"}', value: 1}]

- interval: 1m
  input_series:
  - *up
  - {series: 'weir_cache_lookups_total{result="incomplete"}', values: 0+1x40}
  - {series: 'weir_evicted_blobs_total', values: 0x40}
  promql_expr_test:
  - expr: *firing
    eval_time: 35m
    exp_samples: [{labels: '{alertname="WeirBlobsAreMissing"}', value: 1}]

- interval: 1m
  input_series:
  - *up
  - {series: 'weir_refusing', values: 1x20}
  promql_expr_test:
  - expr: *firing
    eval_time: 15m
    exp_samples: [{labels: '{alertname="WeirUploadsAreRefused"}', value: 1}]

- interval: 1m
  input_series:
  - *up
  - {series: 'weir_unkept_pushes_total', values: 0 0 1}
  promql_expr_test:
  - expr: *firing
    eval_time: 2m
    exp_samples: [{labels: '{alertname="WeirPushesAreNotKept"}', value: 1}]

- interval: 1m
  input_series:
  - *up
  - {series: 'weir_refused_connections_total{port="client"}', values: 0 0 1}
  promql_expr_test:
  - expr: *firing
    eval_time: 2m
    exp_samples: [{labels: '{alertname="WeirConnectionsAreRefused"}', value: 1}]

- interval: 1m
  input_series:
  - *up
  - {series: 'weir_slots{copies="none"}', values: 0 7}
  promql_expr_test:
  - expr: *firing
    eval_time: 1m
    exp_samples: [{labels: '{alertname="WeirNoCopy"}', value: 1}]

- interval: 1m
  input_series:
  - *up
  - {series: 'weir_slots{copies="one"}', values: 7x20}
  promql_expr_test:
  - expr: *firing
    eval_time: 15m
    exp_samples: [{labels: '{alertname="WeirOneCopy"}', value: 1}]

- interval: 1m
  input_series:
  - *up
  - {series: 'weir_leader_known', values: 0x5}
  promql_expr_test:
  - expr: *firing
    eval_time: 1m
    exp_samples: [{labels: '{alertname="WeirNoLeader"}', value: 1}]

- interval: 1m
  input_series:
  - {series: 'up{job="weir"}', values: 0x5}
  promql_expr_test:
  - expr: *firing
    eval_time: 2m
    exp_samples: [{labels: '{alertname="WeirNoNodeAnswers"}', value: 1}]

- interval: 1m
  input_series:
  - *up
  - {series: 'up{job="weir",instance="b"}', values: 0x20}
  promql_expr_test:
  - expr: *firing
    eval_time: 15m
    exp_samples: [{labels: '{alertname="WeirNodeIsNotScraped"}', value: 1}]

- interval: 1m
  input_series:
  - *up
  - {series: 'weir_members{state="down"}', values: 1x20}
  promql_expr_test:
  - expr: *firing
    eval_time: 15m
    exp_samples: [{labels: '{alertname="WeirMemberIsDown"}', value: 1}]

- interval: 1m
  input_series:
  - *up
  - {series: 'weir_volume_ok', values: 1 0}
  promql_expr_test:
  - expr: *firing
    eval_time: 1m
    exp_samples: [{labels: '{alertname="WeirVolumeFailed"}', value: 1}]

- interval: 1m
  input_series:
  - *up
  - {series: 'weir_scrub_damaged_total', values: 0 0 1}
  promql_expr_test:
  - expr: *firing
    eval_time: 2m
    exp_samples: [{labels: '{alertname="WeirCopiesAreDamaged"}', value: 1}]

- interval: 1m
  input_series:
  - *up
  - {series: 'weir_repair_errors', values: 1x20}
  promql_expr_test:
  - expr: *firing
    eval_time: 15m
    exp_samples: [{labels: '{alertname="WeirRepairFails"}', value: 1}]

- interval: 1m
  input_series:
  - *up
  - {series: 'weir_repair_blobs_remaining', values: 500x80}
  promql_expr_test:
  - expr: *firing
    eval_time: 75m
    exp_samples: [{labels: '{alertname="WeirRepairFallsBehind"}', value: 1}]

- interval: 1m
  input_series:
  - *up
  - {series: 'weir_promise_weaker{promise="P2"}', values: 1x370}
  promql_expr_test:
  - expr: *firing
    eval_time: 6h
    exp_samples: [{labels: '{alertname="WeirPromiseIsWeaker"}', value: 1}]

- interval: 1m
  input_series:
  - *up
  - {series: 'weir_epochs_alive', values: 2x1450}
  promql_expr_test:
  - expr: *firing
    eval_time: 1d
    exp_samples: [{labels: '{alertname="WeirMoveDoesNotEnd"}', value: 1}]

- interval: 1m
  input_series:
  - *up
  - {series: 'weir_term', values: 1+1x30}
  promql_expr_test:
  - expr: *firing
    eval_time: 25m
    exp_samples: [{labels: '{alertname="WeirLeaderChangesOften"}', value: 1}]

- interval: 1m
  input_series:
  - *up
  - {series: 'weir_evicted_age_seconds', values: 40000x20}
  - {series: 'weir_evicted_blobs_total', values: 0+5x20}
  promql_expr_test:
  - expr: *firing
    eval_time: 20m
    exp_samples: [{labels: '{alertname="WeirEvictsTooSoon"}', value: 1}]

- interval: 1m
  input_series:
  - *up
  - {series: 'weir_store_full_in_seconds', values: 200000x70}
  promql_expr_test:
  - expr: *firing
    eval_time: 1h
    exp_samples: [{labels: '{alertname="WeirStoreFills"}', value: 1}]

- interval: 1m
  input_series:
  - *up
  - {series: 'weir_retention_bytes{rule="pins"}', values: 90x70}
  - {series: 'weir_store_high_water_bytes', values: 300x70}
  promql_expr_test:
  - expr: *firing
    eval_time: 1h
    exp_samples: [{labels: '{alertname="WeirRulesKeepTooMuch"}', value: 1}]

- interval: 1m
  input_series:
  - *up
  - {series: 'weir_data_bytes{kind="retained_stored"}', values: 270x70}
  - {series: 'weir_store_high_water_bytes', values: 300x70}
  promql_expr_test:
  - expr: *firing
    eval_time: 1h
    exp_samples: [{labels: '{alertname="WeirRulesKeepTooMuch"}', value: 1}]

# Logical sizes may exceed the disks.
- interval: 1m
  input_series:
  - *up
  - {series: 'weir_retention_bytes{rule="pins"}', values: 9000x70}
  - {series: 'weir_data_bytes{kind="logical"}', values: 27000x70}
  - {series: 'weir_data_bytes{kind="retained_stored"}', values: 200x70}
  - {series: 'weir_store_high_water_bytes', values: 300x70}
  promql_expr_test:
  - expr: *firing
    eval_time: 1h
    exp_samples: []

- interval: 1m
  input_series:
  - *up
  - {series: 'weir_ref_bytes{kind="used"}', values: 76x10}
  - {series: 'weir_ref_bytes{kind="limit"}', values: 100x10}
  promql_expr_test:
  - expr: *firing
    eval_time: 5m
    exp_samples: [{labels: '{alertname="WeirRefsTakeTooMuch"}', value: 1}]

- interval: 1m
  input_series:
  - *up
  - {series: 'weir_raft_reserve_lacking_bytes', values: 4096x10}
  promql_expr_test:
  - expr: *firing
    eval_time: 5m
    exp_samples: [{labels: '{alertname="WeirDiskIsFull"}', value: 1}]

- interval: 1m
  input_series:
  - *up
  - {series: 'weir_certificate_expiry_timestamp_seconds', values: 1209700x5}
  promql_expr_test:
  - expr: *firing
    eval_time: 2m
    exp_samples: [{labels: '{alertname="WeirCertificateExpires"}', value: 1}]

- interval: 1m
  input_series:
  - *up
  - {series: 'weir_certificate_expiry_timestamp_seconds{use="client_ca",instance="a"}', values: 500000x5}
  - {series: 'weir_acme_ok{instance="a"}', values: 1x5}
  promql_expr_test:
  - expr: *firing
    eval_time: 2m
    exp_samples: [{labels: '{alertname="WeirCertificateExpires"}', value: 1}]

- interval: 1m
  input_series:
  - *up
  - {series: 'weir_certificate_expiry_timestamp_seconds{use="client",instance="a"}', values: 500000x130}
  - {series: 'weir_acme_ok{instance="a"}', values: 1x130}
  - {series: 'weir_acme_ok{instance="b"}', values: 0x130}
  promql_expr_test:
  - expr: *firing
    eval_time: 2h
    exp_samples: [{labels: '{alertname="WeirCertificateIsNotRenewed"}', value: 1}]

- interval: 1m
  input_series:
  - *up
  - {series: 'weir_task_failing{task="issuer-keys"}', values: 1x70}
  - {series: 'weir_task_failing{task="repair"}', values: 1x70}
  promql_expr_test:
  - expr: *firing
    eval_time: 1h
    exp_samples: [{labels: '{alertname="WeirIssuerKeysAreStale"}', value: 1}]

- interval: 1m
  input_series:
  - *up
  - {series: 'weir_certificate_failed_reloads_total', values: 0 0 1}
  promql_expr_test:
  - expr: *firing
    eval_time: 2m
    exp_samples: [{labels: '{alertname="WeirCertificateIsNotLoaded"}', value: 1}]

- interval: 1m
  input_series:
  - *up
  - {series: 'weir_build_info{version="1"}', values: 1x1450}
  - {series: 'weir_build_info{version="2"}', values: 1x1450}
  promql_expr_test:
  - expr: *firing
    eval_time: 1d
    exp_samples: [{labels: '{alertname="WeirVersionsDiffer"}', value: 1}]

- interval: 1m
  input_series:
  - *up
  - {series: 'weir_raft_ok', values: 0x10}
  promql_expr_test:
  - expr: *firing
    eval_time: 5m
    exp_samples: [{labels: '{alertname="WeirNodeIsOutsideRaft"}', value: 1}]

- interval: 1m
  input_series:
  - *up
  - {series: 'weir_state_reloads_total', values: 0 0 1}
  promql_expr_test:
  - expr: *firing
    eval_time: 2m
    exp_samples: [{labels: '{alertname="WeirStateWasReloaded"}', value: 1}]

- interval: 1m
  input_series:
  - *up
  - {series: 'weir_volume_stalled', values: 1x5}
  promql_expr_test:
  - expr: *firing
    eval_time: 1m
    exp_samples: [{labels: '{alertname="WeirVolumeIsStalled"}', value: 1}]

- interval: 1m
  input_series:
  - *up
  - {series: 'weir_certificate_expiry_timestamp_seconds', values: 90x5}
  promql_expr_test:
  - expr: *firing
    eval_time: 2m
    exp_samples:
      - {labels: '{alertname="WeirCertificateHasExpired"}', value: 1}
      - {labels: '{alertname="WeirCertificateExpires"}', value: 1}

- interval: 1m
  input_series:
  - *up
  - {series: 'weir_clock_offset_seconds', values: -90x10}
  promql_expr_test:
  - expr: *firing
    eval_time: 5m
    exp_samples: [{labels: '{alertname="WeirClockIsWrong"}', value: 1}]

- interval: 1m
  input_series:
  - *up
  - {series: 'weir_dropped_log_lines_total', values: 0 0 9}
  promql_expr_test:
  - expr: *firing
    eval_time: 2m
    exp_samples: [{labels: '{alertname="WeirLogLinesAreDropped"}', value: 1}]

- interval: 1m
  input_series:
  - *up
  - {series: 'weir_upstream_up{upstream="a"}', values: 0x20}
  - {series: 'weir_upstream_failures_total{upstream="a"}', values: 0+8x20}
  promql_expr_test:
  - expr: *firing
    eval_time: 18m
    exp_samples: [{labels: '{alertname="WeirUpstreamIsDown"}', value: 1}]

- interval: 1m
  input_series:
  - *up
  - {series: 'weir_archive_failing', values: 1x40}
  promql_expr_test:
  - expr: *firing
    eval_time: 31m
    exp_samples: [{labels: '{alertname="WeirArchiveFallsBehind"}', value: 1}]

- interval: 1m
  input_series:
  - *up
  - {series: 'weir_archive_refs{state="damaged"}', values: 2x5}
  promql_expr_test:
  - expr: *firing
    eval_time: 2m
    exp_samples: [{labels: '{alertname="WeirArchiveIsDamaged"}', value: 1}]

- interval: 1m
  input_series:
  - *up
  - {series: 'weir_archive_readable', values: 0x15}
  promql_expr_test:
  - expr: *firing
    eval_time: 11m
    exp_samples: [{labels: '{alertname="WeirArchiveIsUnreadable"}', value: 1}]

- interval: 1m
  input_series:
  - *up
  - {series: 'weir_damaged_refs', values: 1x5}
  promql_expr_test:
  - expr: *firing
    eval_time: 2m
    exp_samples: [{labels: '{alertname="WeirRefsAreDamaged"}', value: 1}]
