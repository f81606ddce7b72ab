# Prometheus alert rules. They expect the job `weir` and a `cluster` label (prometheus.yaml).
# Prefix each runbook_url with the address of your copy of the repository.
# docs/operations/alerts.md is generated from the comments above the groups and the alerts.
# Tests: promtool test rules alerts.test.yaml
groups:
# Builds
- name: weir-builds
  rules:
  # More than 1% of client requests fail with a server error. Fix whatever `weir status` reports. If it reports
  # nothing, find the failing node in the Grafana panel *Failed requests by node*, and read its log.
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

  # More than 1% of lookups reach too few nodes. Builds see these lookups as cache misses, or as errors if you have
  # configured linearizable reads. Start any stopped nodes, and check that the nodes can reach each other on port
  # 8981.
  - alert: WeirLookupsFail
    expr: |
      sum by (cluster) (rate(weir_cache_lookups_total{result="unreachable"}[5m]))
      / sum by (cluster) (rate(weir_cache_lookups_total[5m])) > 0.01
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: "{{ $value | humanizePercentage }} of lookups reach too few nodes"
      runbook_url: docs/operations/alerts.md#weirlookupsfail

  # Lookups find entries whose blobs are missing, although nothing has been evicted for a day. This is expected
  # after a restore, or after you have used `--force-lose`. Otherwise, run `weir ref explain` on an affected ref,
  # and [scrub the nodes](cluster.md#verify-data).
  - alert: WeirBlobsAreMissing
    expr: |
      sum by (cluster) (increase(weir_cache_lookups_total{result="incomplete"}[15m])) > 0
      unless sum by (cluster) (increase(weir_evicted_blobs_total[1d])) > 0
    for: 30m
    labels: {severity: warning}
    annotations:
      summary: "Entries reference missing blobs although nothing was evicted"
      runbook_url: docs/operations/alerts.md#weirblobsaremissing

  # A node rejects uploads because it has no free space. [Find out what is full](#uploads-are-rejected), and add
  # space there.
  - alert: WeirUploadsAreRefused
    expr: weir_refusing == 1
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} rejects uploads"
      runbook_url: docs/operations/alerts.md#weiruploadsarerefused

  # A node has acknowledged pushes but dropped them, because the stores were full or unreachable.
  # [Add space](#storage), or start the stopped nodes.
  - alert: WeirPushesAreNotKept
    expr: increase(weir_unkept_pushes_total[15m]) > 0
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} acknowledges pushes but drops them"
      runbook_url: docs/operations/alerts.md#weirpushesarenotkept

  # A node rejects connections because of the limit `listen.connections`. A single address may use half of that
  # limit, and a proxy counts as a single address unless it is [trusted](load-balancers.md#trusted-proxies). Look
  # for a client that leaks connections, or raise the limit.
  - alert: WeirConnectionsAreRefused
    expr: increase(weir_refused_connections_total[15m]) > 0
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} rejects connections on its {{ $labels.port }} port"
      runbook_url: docs/operations/alerts.md#weirconnectionsarerefused

# Data safety
- name: weir-data
  rules:
  # For some blobs, none of the nodes that store them can be reached. Either those nodes are down, or the reporting
  # node is cut off from them. **Do not stop any node.** Start the missing nodes, or
  # [move their volumes](cluster.md#restart-or-move-a-node) to other machines. Remove them from the cluster only if
  # their volumes are permanently lost.
  - alert: WeirNoCopy
    expr: max by (cluster) (weir_slots{copies="none"}) > 0
    labels: {severity: critical}
    annotations:
      summary: "{{ $value }} of 16384 slots have no reachable copy"
      runbook_url: docs/operations/alerts.md#weirnocopy

  # Some blobs have only one reachable copy left. **Do not stop any node.** Start or
  # [replace](cluster.md#replace-a-node) the nodes that are down.
  - alert: WeirOneCopy
    expr: max by (cluster) (weir_slots{copies="one"}) > 0
    for: 15m
    labels: {severity: critical}
    annotations:
      summary: "{{ $value }} of 16384 slots have one copy left"
      runbook_url: docs/operations/alerts.md#weironecopy

  # A node cannot reach a leader, so it rejects pushes of refs. If you have just restarted a node, wait a moment. If
  # only one node reports this, check its connections on port 8981. Otherwise, bring a majority of the voters back
  # up, or [recover the cluster](disaster-recovery.md#the-majority-is-lost) if you cannot.
  - alert: WeirNoLeader
    expr: weir_leader_known == 0
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.instance }} has no leader"
      runbook_url: docs/operations/alerts.md#weirnoleader

  # A node is not taking part in Raft, so it can neither vote nor accept pushes of refs. **Do not stop any other
  # node**, because this one needs a majority of the other voters to catch up. If its journal is damaged,
  # [replace it](cluster.md#replace-a-node).
  - alert: WeirNodeIsOutsideRaft
    expr: weir_raft_ok == 0
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.instance }} rejects ref pushes"
      runbook_url: docs/operations/alerts.md#weirnodeisoutsideraft

  # A node found that its state differed from the leader's, and reloaded it from the leader. If you have just
  # restored volume snapshots, check that recent pins and access rules are still there. Otherwise, check the
  # machine's hardware and [report a bug](monitoring.md#bug-reports).
  - alert: WeirStateWasReloaded
    expr: increase(weir_state_reloads_total[6h]) > 0
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} reloaded its state from the leader"
      runbook_url: docs/operations/alerts.md#weirstatewasreloaded

  # Prometheus cannot scrape any node, so the other alerts cannot fire. Check that the cluster is running. If it is,
  # check the [scrape job and its token](monitoring.md#prometheus-and-grafana).
  - alert: WeirNoNodeAnswers
    expr: max by (cluster) (up{job="weir"}) == 0 or absent(up{job="weir"})
    for: 2m
    labels: {severity: critical}
    annotations:
      summary: "Prometheus cannot scrape any node"
      runbook_url: docs/operations/alerts.md#weirnonodeanswers

  # Prometheus cannot scrape one node, although it reaches others. Start the node if it is stopped. If you have
  # removed it or changed its address, [print the scrape job again](monitoring.md#print-the-scrape-job). If
  # Prometheus uses the admin ports, also check the node's `listen.admin`.
  - alert: WeirNodeIsNotScraped
    expr: up{job="weir"} == 0 and on (cluster) up{job="weir"} == 1
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "Prometheus cannot scrape {{ $labels.instance }}"
      runbook_url: docs/operations/alerts.md#weirnodeisnotscraped

  # Other nodes cannot reach a member of the cluster. Start, [replace](cluster.md#replace-a-node) or
  # [remove](cluster.md#remove-a-dead-node) it. If it is running, check the firewalls, routes and DNS between the
  # machines.
  - alert: WeirMemberIsDown
    expr: max by (cluster) (weir_members{state="down"}) > 0
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "Members that are down: {{ $value }}"
      runbook_url: docs/operations/alerts.md#weirmemberisdown

  # A write to a node's disk has failed, so the node forwards uploads to the others.
  # [Drain the node](cluster.md#remove-a-node) if the disk can still be read, and then replace it with a node on a
  # new volume. A single node has nowhere to drain to, so stop it, copy its data directory to a healthy volume, and
  # start it there.
  - alert: WeirVolumeFailed
    expr: weir_volume_ok == 0
    labels: {severity: critical}
    annotations:
      summary: "The volume of {{ $labels.instance }} is out of use"
      runbook_url: docs/operations/alerts.md#weirvolumefailed

  # A write to a node's disk hangs. **Do not stop any other node.** Look for a frozen file system, a snapshot in
  # progress or a lost network volume. The node resumes by itself when the disk responds. If it does not, replace
  # the node.
  - alert: WeirVolumeIsStalled
    expr: weir_volume_stalled == 1
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "The disk of {{ $labels.instance }} does not respond"
      runbook_url: docs/operations/alerts.md#weirvolumeisstalled

  # A node has found damaged or missing copies of blobs, and replaces them if another node has them. Check that
  # machine's disk and memory, and [scrub it again](cluster.md#verify-data). If the damage recurs, replace the disk.
  - alert: WeirCopiesAreDamaged
    expr: increase(weir_scrub_damaged_total[6h]) > 0
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} found damaged copies"
      runbook_url: docs/operations/alerts.md#weircopiesaredamaged

  # A node cannot compare its blobs with the other nodes, or cannot fetch the missing ones. Usually another node is
  # down, and you need to start or remove it.
  - alert: WeirRepairFails
    expr: weir_repair_errors == 1
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "Repair fails on {{ $labels.instance }}"
      runbook_url: docs/operations/alerts.md#weirrepairfails

  # The number of blobs that a node has yet to fetch has not fallen for an hour. If the Grafana panel *Repair
  # traffic* shows activity, repair is too slow, so raise the setting `repair.rate`. If it shows none, `weir status`
  # says what is blocking repair.
  - alert: WeirRepairFallsBehind
    expr: |
      min_over_time(weir_repair_blobs_remaining[1h]) > 0
      and weir_repair_blobs_remaining >= weir_repair_blobs_remaining offset 1h
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "The repair backlog of {{ $labels.instance }} has not shrunk for an hour"
      runbook_url: docs/operations/alerts.md#weirrepairfallsbehind

  # A [guarantee](../guarantees.md) has been degraded for six hours. `weir status` gives the reason, and the
  # [symptoms](#symptoms) have remedies. If your new nodes normally need longer than that to receive their data,
  # raise `for` in this alert's rule.
  - alert: WeirPromiseIsWeaker
    expr: max by (cluster, promise, name) (weir_promise_weaker) > 0
    for: 6h
    labels: {severity: warning}
    annotations:
      summary: "Guarantee {{ $labels.promise }} ({{ $labels.name }}) is degraded"
      runbook_url: docs/operations/alerts.md#weirpromiseisweaker

  # The cluster has been rebalancing for a day. If it is waiting for a dead node, start or remove that node.
  # Otherwise, raise the setting `repair.rate`.
  - alert: WeirMoveDoesNotEnd
    expr: max by (cluster) (weir_epochs_alive) > 1
    for: 1d
    labels: {severity: warning}
    annotations:
      summary: "Rebalancing has run for a day"
      runbook_url: docs/operations/alerts.md#weirmovedoesnotend

  # The cluster holds an election every few minutes, which delays pushes. Look for crashing nodes, slow disks or
  # packet loss. If your zones are far apart, raise the [election timeouts](../configuration.md).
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
  # A node is evicting blobs that were used within the last 12 hours, so builds may miss recent artifacts. Add space
  # or nodes, or [retain less](retention.md).
  - alert: WeirEvictsTooSoon
    expr: weir_evicted_age_seconds < 12 * 3600 and increase(weir_evicted_blobs_total[1h]) > 0
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} evicts blobs that were idle for {{ $value | humanizeDuration }}"
      runbook_url: docs/operations/alerts.md#weirevictstoosoon

  # A node's store will be full for the first time within three days, and the node will then start to evict. That is
  # normal for a cache. Add space if the store has filled in days rather than weeks.
  - alert: WeirStoreFills
    expr: weir_store_full_in_seconds > 0 < 3 * 86400 unless weir_evicted_age_seconds
    for: 1h
    labels: {severity: info}
    annotations:
      summary: "{{ $labels.instance }} will be full in {{ $value | humanizeDuration }}"
      runbook_url: docs/operations/alerts.md#weirstorefills

  # What retention rules and pins keep takes more than 80% of the space on the reachable nodes, after compression
  # and deduplication. Find the largest rule with `weir retention usage` and shorten it, or remove pins, or add
  # space.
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

  # Refs take more than three quarters of [their limit](../known-issues.md#refs), at which new ones are no longer stored.
  # Find who pushes them with `weir ref list`. Remove those that you do not need, or enlarge the smallest volume.
  - alert: WeirRefsTakeTooMuch
    expr: max by (cluster) (weir_ref_bytes{kind="used"}) > 0.75 * min by (cluster) (weir_ref_bytes{kind="limit"})
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "Refs take {{ $value | humanize1024 }}B, which is near their limit"
      runbook_url: docs/operations/alerts.md#weirrefstaketoomuch

  # Other files on a node's volume occupy the space that is reserved for Raft. Remove those files, or enlarge the
  # volume. **Do not delete anything in the data directory.**
  - alert: WeirDiskIsFull
    expr: weir_raft_reserve_lacking_bytes > 0
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: "The disk of {{ $labels.instance }} has no space for the Raft reserve"
      runbook_url: docs/operations/alerts.md#weirdiskisfull

  # A server certificate, a CA in its chain or a CA in `tls.client_ca` expires within 14 days. Run
  # `weir check-config` on the node to see which one it is, and [renew it](tls.md#renew-a-certificate).
  - alert: WeirCertificateExpires
    expr: weir_certificate_expiry_timestamp_seconds - time() < 14 * 86400 unless label_replace(weir_acme_ok == 1, "use", "client", "", "")
    labels: {severity: warning}
    annotations:
      summary: "A certificate of {{ $labels.instance }} expires within 14 days"
      runbook_url: docs/operations/alerts.md#weircertificateexpires

  # For two hours, a node has failed to obtain or renew its certificate through ACME. If this is the regular renewal
  # of a 90-day certificate, you have about 30 days left. `weir status` shows
  # [the CA's reason](tls.md#when-an-order-fails).
  - alert: WeirCertificateIsNotRenewed
    expr: weir_acme_ok == 0
    for: 2h
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} cannot obtain or renew its certificate"
      runbook_url: docs/operations/alerts.md#weircertificateisnotrenewed

  # A certificate in a node's chain has expired, so clients reject the node. If the alert has the label
  # `use="client_ca"`, the expired certificate is a CA in `tls.client_ca` instead.
  # [Renew it](tls.md#renew-a-certificate), which needs no restart.
  - alert: WeirCertificateHasExpired
    expr: weir_certificate_expiry_timestamp_seconds <= time()
    labels: {severity: critical}
    annotations:
      summary: "A certificate of {{ $labels.instance }} has expired"
      runbook_url: docs/operations/alerts.md#weircertificatehasexpired

  # A node's new TLS files are unreadable or do not match each other, so the node is still using the old ones. Its
  # log has the reason. Fix the files before you restart the node.
  - alert: WeirCertificateIsNotLoaded
    expr: increase(weir_certificate_failed_reloads_total[1h]) > 0
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} could not load its new TLS files"
      runbook_url: docs/operations/alerts.md#weircertificateisnotloaded

  # A node cannot fetch a token issuer's keys from its `keys_url`. Until it can, it accepts tokens that are signed
  # with withdrawn keys, and rejects those signed with new keys. Run `weir status` on that node to see the error.
  - alert: WeirIssuerKeysAreStale
    expr: weir_task_failing{task="issuer-keys"} == 1
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} cannot fetch the keys of a token issuer"
      runbook_url: docs/operations/alerts.md#weirissuerkeysarestale

  # A node's clock is more than a minute away from the median of the cluster, which affects when tokens and
  # certificates expire there. Fix NTP on that machine. In a cluster of two nodes, the alert fires for both.
  - alert: WeirClockIsWrong
    expr: abs(weir_clock_offset_seconds) > 60
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "The clock of {{ $labels.instance }} is off by {{ $value | humanizeDuration }}"
      runbook_url: docs/operations/alerts.md#weirclockiswrong

  # A node is dropping log lines because its standard error is blocked. It continues to serve clients. Check the log
  # collector on its machine.
  - alert: WeirLogLinesAreDropped
    expr: increase(weir_dropped_log_lines_total[15m]) > 0
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} drops log lines"
      runbook_url: docs/operations/alerts.md#weirloglinesaredropped

  # The nodes have been running different versions for a day. [Finish the upgrade, or roll it back](upgrade.md).
  - alert: WeirVersionsDiffer
    expr: count by (cluster) (count by (cluster, version) (weir_build_info)) > 1
    for: 1d
    labels: {severity: info}
    annotations:
      summary: "Nodes have run different versions for a day"
      runbook_url: docs/operations/alerts.md#weirversionsdiffer

# Upstreams, releases and the archive
- name: weir-sources
  rules:
  # A node cannot use an [upstream](upstream.md#failures), so anything that has not yet been copied from there is a
  # cache miss. Run `weir upstream list` against that node to see the cause.
  - alert: WeirUpstreamIsDown
    expr: weir_upstream_up == 0 and rate(weir_upstream_failures_total[15m]) > 0
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} cannot use the upstream {{ $labels.upstream }}"
      runbook_url: docs/operations/alerts.md#weirupstreamisdown

  # Archiving has been failing for 30 minutes, or refs have been waiting for six hours to be archived. Those refs
  # stay on the nodes in the meantime. `weir archive status` shows the cause.
  - alert: WeirArchiveFallsBehind
    expr: max by (cluster) (weir_archive_failing == 1 or weir_archive_waiting_seconds > 21600)
    for: 30m
    labels: {severity: warning}
    annotations:
      summary: "Archiving fails, or refs have waited for six hours"
      runbook_url: docs/operations/alerts.md#weirarchivefallsbehind

  # A node cannot read the archive's bucket. On that node, an archived ref is a cache miss if its blobs have been
  # evicted. `weir status` names the cause, which is usually that the credentials are missing on that machine.
  - alert: WeirArchiveIsUnreadable
    expr: weir_archive_readable == 0
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} cannot read the archive's bucket"
      runbook_url: docs/operations/alerts.md#weirarchiveisunreadable

  # Clients cannot pull some pinned or archived refs. Either the refs have lost blobs, or a change of the access
  # rules or of `refs.index_only` has turned pinned refs into misses. `weir ref verify --pinned` names them with the
  # cause, and [Damaged refs](releases.md#damaged-refs) says what to do.
  - alert: WeirRefsAreDamaged
    expr: max by (cluster) (weir_damaged_refs) > 0
    labels: {severity: critical}
    annotations:
      summary: "{{ $value }} pinned or archived refs are misses for clients"
      runbook_url: docs/operations/alerts.md#weirrefsaredamaged

  # Some archived refs have blobs that are neither in the bucket nor on the nodes. `weir archive verify` names those
  # refs. Restore the missing objects in the bucket, or push the refs again. If the bucket has a lifecycle rule,
  # remove it.
  - alert: WeirArchiveIsDamaged
    expr: max by (cluster) (weir_archive_refs{state="damaged"}) > 0
    labels: {severity: critical}
    annotations:
      summary: "{{ $value }} archived refs have lost blobs"
      runbook_url: docs/operations/alerts.md#weirarchiveisdamaged
