# The documentation site, built by .ci/site.
site_name: Weir
docs_dir: ../../docs
site_dir: ../../target/site
use_directory_urls: false
hooks: [samples.py]
plugins: [search]
extra_css: [site.css]

theme:
  name: material
  # Fonts would come from the internet.
  font: false
  icon: {logo: material/waves}
  features: [navigation.tabs, navigation.footer, toc.integrate, content.code.copy, search.highlight]
  palette:
  - {media: "(prefers-color-scheme: light)", scheme: default, primary: teal}
  - {media: "(prefers-color-scheme: dark)", scheme: slate, primary: teal}

markdown_extensions:
- pymdownx.highlight
- pymdownx.superfences
- toc: {permalink: true}

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

not_in_nav: /deploy/

nav:
- Start:
  - index.md
  - getting-started.md
  - concepts.md
  - guarantees.md
  - performance.md
  - changelog.md
- Use a cache:
  - clients.md
  - buildstream.md
  - buildstream-full.md
  - buildstream-1.md
  - bazel.md
  - remote-execution.md
  - key-value.md
  - nix-and-yocto.md
  - http.md
  - proxy.md
  - browsing.md
  - cache-misses.md
- Run a cache:
  - operations/sizing.md
  - operations/deploy.md
  - operations/team.md
  - operations/monitoring.md
  - operations/retention.md
  - operations/releases.md
  - operations/archive.md
  - operations/upgrade.md
  - operations/cluster.md
  - operations/history.md
  - operations/disaster-recovery.md
  - operations/troubleshooting.md
- More tasks:
  - operations/machines.md
  - operations/docker.md
  - operations/kubernetes.md
  - operations/kubernetes-maintenance.md
  - operations/load-balancers.md
  - operations/tls.md
  - operations/access.md
  - operations/apply.md
  - operations/storage.md
  - operations/upstream.md
  - operations/outbound.md
  - operations/backup.md
  - operations/purge.md
  - operations/failover-rehearsal.md
- Reference:
  - configuration.md
  - commands.md
  - metrics.md
  - operations/alerts.md
  - guarantee-details.md
  - known-issues.md
  - glossary.md
  - SECURITY.md
  - Sample files: deploy/index.md
  - Clients:
    - reference/buildstream.md
    - reference/reapi.md
    - reference/web-pages.md
  - Cluster:
    - reference/membership.md
    - reference/status.md
    - reference/access.md
    - reference/tls.md
    - reference/proxies.md
    - reference/kubernetes.md
  - Data:
    - reference/retention.md
    - reference/history.md
    - reference/purges.md
    - reference/archive.md
    - reference/recovery.md
    - reference/upstreams.md
- Develop:
  - architecture.md
  - internals/storage.md
  - formats.md
  - testing.md
  - contributing.md
  - Decisions:
    - adr/0001-no-sled-on-the-blob-path.md
    - adr/0002-how-raft-entries-are-made-durable.md
    - adr/0003-action-results-on-the-ring.md
    - adr/0004-handoff-marks.md
    - adr/0005-checking-in.md
    - adr/0006-pushes-to-a-full-cache.md
    - adr/0007-access-rules-as-one-document.md
    - adr/0008-certificates-between-nodes.md
    - adr/0009-fields-with-names.md
    - adr/0010-marks-of-retention-passes.md
    - adr/0011-versions-of-results-are-blobs.md
    - adr/0012-values-are-records-and-pieces.md
    - adr/0013-refs-in-a-sorted-table.md
    - adr/0014-placement-has-no-memory.md
    - adr/0015-mimalloc-without-large-pages.md
    - adr/0017-degraded-clusters-and-builds.md
    - adr/0018-nodes-compare-their-history.md
    - adr/0019-guards-around-openraft.md
    - adr/0020-recovery-begins-a-new-cluster.md
    - adr/0021-rotating-the-cluster-ca.md
    - adr/0022-purges-of-blobs.md
    - adr/0023-migration-of-format-1.md
    - adr/0024-pins-by-name-and-owner.md
    - adr/0025-each-node-fetches-the-keys-of-issuers.md
    - adr/0026-turborepo-and-nx-below-kv.md
    - adr/0027-release-build-time.md
    - adr/0028-compression-in-the-background.md
    - adr/0029-chunks-are-ordinary-blobs.md
    - adr/0030-http2-directly-on-h2.md
    - adr/0031-reading-through.md
    - adr/0032-the-archive.md
    - adr/0033-browsing-without-an-index.md
    - adr/0034-deletion-needs-proof.md
    - adr/0035-requests-through-proxies.md
    - adr/0036-crates-are-the-layers.md
    - adr/0037-slow-clients-hold-no-working-memory.md
    - adr/0038-the-allocator-is-told-to-return-memory.md
    - adr/0039-hashing-in-lanes.md
    - adr/0040-acme-without-raft.md
    - adr/0041-releases-and-push-rules.md
    - adr/0042-reverts-are-derived-from-the-history.md
    - adr/0043-signed-backups.md
    - adr/0044-founding-is-explicit.md
    - adr/0045-acme-recovery.md
    - adr/0046-apply-and-revoked-tokens.md
    - adr/0047-operators-on-the-client-port.md
    - adr/0049-slow-volumes.md
    - adr/0050-measured-links-and-volumes.md
    - adr/0051-checkpoint-increments.md
    - adr/0052-eviction-by-comparable-ages.md
    - adr/0053-incremental-backups.md
    - adr/0054-limits-that-last.md
    - adr/0055-sign-in-ends-in-a-client-token.md
    - adr/0056-fallbacks-share-blobs.md
    - adr/0057-slow-is-not-silent.md
    - adr/0058-the-build-reserve.md
    - adr/0059-chunked-uploads-ask-the-leader.md
    - adr/0060-request-ids-expire.md
    - adr/0061-instances-only-add-to-their-fallbacks.md
    - adr/0062-compaction-replaces-the-database.md
