# Prometheus alert rules. They expect the job `weir` and a `cluster` label (prometheus.yaml).
# Prefix each runbook_url with the address of your copy of the repository.
# Tests: promtool test rules alerts.test.yaml
groups:
# Builds
- name: weir-builds
  rules:
  - alert: WeirRequestsFail
    expr: |
      sum by (cluster) (rate(weir_requests_seconds_count{
        service=~"ActionCache|ByteStream|Capabilities|ContentAddressableStorage|Fetch|Push|ReferenceStorage|http/.+|clients",
        code=~"UNAVAILABLE|INTERNAL|UNKNOWN|DATA_LOSS|5xx|fault"}[5m]))
      / sum by (cluster) (rate(weir_requests_seconds_count{
        service=~"ActionCache|ByteStream|Capabilities|ContentAddressableStorage|Fetch|Push|ReferenceStorage|http/.+|clients"
      }[5m])) > 0.01
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: "{{ $value | humanizePercentage }} of client requests fail"
      runbook_url: docs/operations/alerts.md#weirrequestsfail

  - alert: WeirLookupsFail
    expr: |
      sum by (cluster) (rate(weir_cache_lookups_total{result="unreachable"}[5m]))
      / sum by (cluster) (rate(weir_cache_lookups_total[5m])) > 0.01
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: "{{ $value | humanizePercentage }} of lookups reach too few nodes"
      runbook_url: docs/operations/alerts.md#weirlookupsfail

  - alert: WeirBlobsAreMissing
    expr: |
      sum by (cluster) (increase(weir_cache_lookups_total{result="incomplete"}[15m])) > 0
      unless sum by (cluster) (increase(weir_evicted_blobs_total[1d])) > 0
    for: 30m
    labels: {severity: warning}
    annotations:
      summary: "Entries reference missing blobs although nothing was evicted"
      runbook_url: docs/operations/alerts.md#weirblobsaremissing

  - alert: WeirUploadsAreRefused
    expr: weir_refusing == 1
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} rejects uploads"
      runbook_url: docs/operations/alerts.md#weiruploadsarerefused

  - alert: WeirPushesAreNotKept
    expr: increase(weir_unkept_pushes_total[15m]) > 0
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} acknowledges pushes but drops them"
      runbook_url: docs/operations/alerts.md#weirpushesarenotkept

  - alert: WeirConnectionsAreRefused
    expr: increase(weir_refused_connections_total[15m]) > 0
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} rejects connections on its {{ $labels.port }} port"
      runbook_url: docs/operations/alerts.md#weirconnectionsarerefused

# Data safety
- name: weir-data
  rules:
  - alert: WeirNoCopy
    expr: max by (cluster) (weir_slots{copies="none"}) > 0
    labels: {severity: critical}
    annotations:
      summary: "{{ $value }} of 16384 slots have no reachable copy"
      runbook_url: docs/operations/alerts.md#weirnocopy

  - alert: WeirOneCopy
    expr: max by (cluster) (weir_slots{copies="one"}) > 0
    for: 15m
    labels: {severity: critical}
    annotations:
      summary: "{{ $value }} of 16384 slots have one copy left"
      runbook_url: docs/operations/alerts.md#weironecopy

  - alert: WeirNoLeader
    expr: weir_leader_known == 0
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.instance }} has no leader"
      runbook_url: docs/operations/alerts.md#weirnoleader

  - alert: WeirNodeIsOutsideRaft
    expr: weir_raft_ok == 0
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.instance }} rejects ref pushes"
      runbook_url: docs/operations/alerts.md#weirnodeisoutsideraft

  - alert: WeirStateWasReloaded
    expr: increase(weir_state_reloads_total[6h]) > 0
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} reloaded its state from the leader"
      runbook_url: docs/operations/alerts.md#weirstatewasreloaded

  - alert: WeirNoNodeAnswers
    expr: max by (cluster) (up{job="weir"}) == 0 or absent(up{job="weir"})
    for: 2m
    labels: {severity: critical}
    annotations:
      summary: "Prometheus cannot scrape any node"
      runbook_url: docs/operations/alerts.md#weirnonodeanswers

  - alert: WeirNodeIsNotScraped
    expr: up{job="weir"} == 0 and on (cluster) up{job="weir"} == 1
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "Prometheus cannot scrape {{ $labels.instance }}"
      runbook_url: docs/operations/alerts.md#weirnodeisnotscraped

  - alert: WeirMemberIsDown
    expr: max by (cluster) (weir_members{state="down"}) > 0
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "Members that are down: {{ $value }}"
      runbook_url: docs/operations/alerts.md#weirmemberisdown

  - alert: WeirVolumeFailed
    expr: weir_volume_ok == 0
    labels: {severity: critical}
    annotations:
      summary: "The volume of {{ $labels.instance }} is out of use"
      runbook_url: docs/operations/alerts.md#weirvolumefailed

  - alert: WeirVolumeIsStalled
    expr: weir_volume_stalled == 1
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "The disk of {{ $labels.instance }} does not respond"
      runbook_url: docs/operations/alerts.md#weirvolumeisstalled

  - alert: WeirCopiesAreDamaged
    expr: increase(weir_scrub_damaged_total[6h]) > 0
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} found damaged copies"
      runbook_url: docs/operations/alerts.md#weircopiesaredamaged

  - alert: WeirRepairFails
    expr: weir_repair_errors == 1
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "Repair fails on {{ $labels.instance }}"
      runbook_url: docs/operations/alerts.md#weirrepairfails

  - alert: WeirRepairFallsBehind
    expr: |
      min_over_time(weir_repair_blobs_remaining[1h]) > 0
      and weir_repair_blobs_remaining >= weir_repair_blobs_remaining offset 1h
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "The repair backlog of {{ $labels.instance }} has not shrunk for an hour"
      runbook_url: docs/operations/alerts.md#weirrepairfallsbehind

  - alert: WeirPromiseIsWeaker
    expr: max by (cluster, promise, name) (weir_promise_weaker) > 0
    for: 6h
    labels: {severity: warning}
    annotations:
      summary: "Guarantee {{ $labels.promise }} ({{ $labels.name }}) is degraded"
      runbook_url: docs/operations/alerts.md#weirpromiseisweaker

  - alert: WeirMoveDoesNotEnd
    expr: max by (cluster) (weir_epochs_alive) > 1
    for: 1d
    labels: {severity: warning}
    annotations:
      summary: "Rebalancing has run for a day"
      runbook_url: docs/operations/alerts.md#weirmovedoesnotend

  - alert: WeirLeaderChangesOften
    expr: max by (cluster) (changes(weir_term[30m])) > 5
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "Leaders are elected every few minutes"
      runbook_url: docs/operations/alerts.md#weirleaderchangesoften

# Capacity and maintenance
- name: weir-future
  rules:
  - alert: WeirEvictsTooSoon
    expr: weir_evicted_age_seconds < 12 * 3600 and increase(weir_evicted_blobs_total[1h]) > 0
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} evicts blobs that were idle for {{ $value | humanizeDuration }}"
      runbook_url: docs/operations/alerts.md#weirevictstoosoon

  - alert: WeirStoreFills
    expr: weir_store_full_in_seconds > 0 < 3 * 86400 unless weir_evicted_age_seconds
    for: 1h
    labels: {severity: info}
    annotations:
      summary: "{{ $labels.instance }} will be full in {{ $value | humanizeDuration }}"
      runbook_url: docs/operations/alerts.md#weirstorefills

  - alert: WeirRulesKeepTooMuch
    expr: |
      (
        max by (cluster) (weir_data_bytes{kind="retained_stored"})
        # For nodes of a release without that metric. 3 is the setting `replicas`.
        or 3 * sum by (cluster) (max by (cluster, rule) (weir_retention_bytes{rule!="no rule"}))
      )
      / sum by (cluster) (weir_store_high_water_bytes) > 0.8
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: "Retention rules and pins keep {{ $value | humanizePercentage }} of the space"
      runbook_url: docs/operations/alerts.md#weirruleskeeptoomuch

  - alert: WeirDiskIsFull
    expr: weir_raft_reserve_lacking_bytes > 0
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: "The disk of {{ $labels.instance }} has no space for the Raft reserve"
      runbook_url: docs/operations/alerts.md#weirdiskisfull

  - alert: WeirCertificateExpires
    expr: weir_certificate_expiry_timestamp_seconds - time() < 14 * 86400 unless label_replace(weir_acme_ok == 1, "use", "client", "", "")
    labels: {severity: warning}
    annotations:
      summary: "A certificate of {{ $labels.instance }} expires within 14 days"
      runbook_url: docs/operations/alerts.md#weircertificateexpires

  - alert: WeirCertificateIsNotRenewed
    expr: weir_acme_ok == 0
    for: 2h
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} cannot obtain or renew its certificate"
      runbook_url: docs/operations/alerts.md#weircertificateisnotrenewed

  - alert: WeirCertificateHasExpired
    expr: weir_certificate_expiry_timestamp_seconds <= time()
    labels: {severity: critical}
    annotations:
      summary: "A certificate of {{ $labels.instance }} has expired"
      runbook_url: docs/operations/alerts.md#weircertificatehasexpired

  - alert: WeirCertificateIsNotLoaded
    expr: increase(weir_certificate_failed_reloads_total[1h]) > 0
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} could not load its new TLS files"
      runbook_url: docs/operations/alerts.md#weircertificateisnotloaded

  - alert: WeirIssuerKeysAreStale
    expr: weir_task_failing{task="issuer-keys"} == 1
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} cannot fetch the keys of a token issuer"
      runbook_url: docs/operations/alerts.md#weirissuerkeysarestale

  - alert: WeirClockIsWrong
    expr: abs(weir_clock_offset_seconds) > 60
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "The clock of {{ $labels.instance }} is off by {{ $value | humanizeDuration }}"
      runbook_url: docs/operations/alerts.md#weirclockiswrong

  - alert: WeirLogLinesAreDropped
    expr: increase(weir_dropped_log_lines_total[15m]) > 0
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} drops log lines"
      runbook_url: docs/operations/alerts.md#weirloglinesaredropped

  - alert: WeirVersionsDiffer
    expr: count by (cluster) (count by (cluster, version) (weir_build_info)) > 1
    for: 1d
    labels: {severity: info}
    annotations:
      summary: "Nodes have run different versions for a day"
      runbook_url: docs/operations/alerts.md#weirversionsdiffer

- name: weir-sources
  rules:
  - alert: WeirUpstreamIsDown
    expr: weir_upstream_up == 0 and rate(weir_upstream_failures_total[15m]) > 0
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} cannot use the upstream {{ $labels.upstream }}"
      runbook_url: docs/operations/alerts.md#weirupstreamisdown

  - alert: WeirArchiveFallsBehind
    expr: max by (cluster) (weir_archive_failing == 1 or weir_archive_waiting_seconds > 21600)
    for: 30m
    labels: {severity: warning}
    annotations:
      summary: "Archiving fails, or refs have waited for six hours"
      runbook_url: docs/operations/alerts.md#weirarchivefallsbehind

  - alert: WeirArchiveIsUnreadable
    expr: weir_archive_readable == 0
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} cannot read the archive's bucket"
      runbook_url: docs/operations/alerts.md#weirarchiveisunreadable

  - alert: WeirRefsAreDamaged
    expr: max by (cluster) (weir_damaged_refs) > 0
    labels: {severity: critical}
    annotations:
      summary: "{{ $value }} pinned or archived refs are misses for clients"
      runbook_url: docs/operations/alerts.md#weirrefsaredamaged

  - alert: WeirArchiveIsDamaged
    expr: max by (cluster) (weir_archive_refs{state="damaged"}) > 0
    labels: {severity: critical}
    annotations:
      summary: "{{ $value }} archived refs have lost blobs"
      runbook_url: docs/operations/alerts.md#weirarchiveisdamaged
