# The manual as a site: `mkdocs serve` or `mkdocs build`, with MkDocs 1.6.
site_name: allsource
site_description: A partitioned, Raft-replicated event store in Python
site_dir: build/site
use_directory_urls: false
strict: true
theme: readthedocs
hooks:
  - scripts/mkdocs_hooks.py
validation:
  omitted_files: warn
  unrecognized_links: warn
  anchors: warn

nav:
  - Overview: README.md
  - Start here:
      - Install: install.md
      - Platforms: platforms.md
      - Tutorial: tutorial.md
      - The demo: demo.md
      - Concepts: concepts.md
      - Guarantees: guarantees.md
      - Limits: limits.md
      - Performance: performance.md
  - Guides:
      - Build an application: guides/applications.md
      - Append events: guides/appending.md
      - Append and scan in bulk: guides/bulk.md
      - Read events: guides/reading.md
      - Tags and marks: guides/tags-and-marks.md
      - Labels: guides/labels.md
      - Conditions: guides/conditions.md
      - Timers: guides/timers.md
      - Subscriptions: guides/subscriptions.md
      - Read in order: guides/ordering.md
      - Consumer groups: guides/consumer-groups.md
      - Resolve a stuck event: guides/stuck-events.md
      - Read models: guides/read-models.md
      - Send a webhook: guides/webhooks.md
      - TypeScript and JavaScript: guides/typescript.md
      - Workers in any language: guides/http-workers.md
      - Delete events: guides/deleting.md
      - Embedded use: guides/embedded.md
      - Search and analytics: guides/analytics.md
      - Threads, forks and gevent: guides/threads-and-processes.md
      - Typed events: guides/typed-events.md
      - The outbox: guides/outbox.md
      - Django: guides/django.md
      - Test your application: guides/testing.md
      - Tracing: guides/tracing.md
      - The eventsourcing library: guides/eventsourcing-library.md
      - CloudEvents: guides/cloudevents.md
      - Go and other generated clients: guides/go.md
      - Java: guides/java.md
  - Operating:
      - Deploy: operating/deploy.md
      - systemd: operating/systemd.md
      - Docker and Compose: operating/containers.md
      - Kubernetes: operating/kubernetes.md
      - Workers: operating/workers.md
      - Sizing: operating/sizing.md
      - Tuning: operating/tuning.md
      - Web console: operating/console.md
      - Monitoring: operating/monitoring.md
      - Drills: operating/drills.md
      - Membership: operating/membership.md
      - Backup and restore: operating/backup-and-restore.md
      - Backups in S3: operating/s3.md
      - Retention: operating/retention.md
      - Scavenging: operating/scavenging.md
      - Export and import: operating/export-import.md
      - Upgrade: operating/upgrades.md
      - The data directory: operating/data-directory.md
      - Troubleshooting: operating/troubleshooting.md
      - PostgreSQL: operating/postgresql.md
      - Security: operating/security.md
      - Users: operating/users.md
      - TLS: operating/tls.md
      - Secure a running cluster: operating/secure-running-cluster.md
      - Reverse proxy: operating/proxy.md
      - Audit log: operating/audit.md
  - Reference:
      - Consumer groups: reference/consumer-groups.md
      - Read models: reference/read-models.md
      - JSON: reference/json.md
      - Command line: reference/cli.md
      - Configuration: reference/configuration.md
      - Errors: reference/errors.md
      - Compatibility: reference/compatibility.md
      - Metrics: reference/metrics.md
      - Benchmarks: reference/benchmarks.md
      - Native protocol: source/cluster/protocol/PROTOCOL.md
  - Python API:
      - Overview: reference/python.md
      - Client: reference/python/client.md
      - Events and results: reference/python/events.md
      - Subscriptions and consumer groups: reference/python/subscriptions.md
      - Repository: reference/python/repository.md
      - Typed events: reference/python/typed.md
      - Outbox: reference/python/outbox.md
      - Django: reference/python/django.md
      - Testing: reference/python/testing.md
      - Tracing: reference/python/telemetry.md
  - HTTP API:
      - Conventions: reference/http.md
      - Append: reference/http/append.md
      - Read: reference/http/read.md
      - Delete: reference/http/delete.md
      - Retention: reference/http/retention.md
      - Subscribe: reference/http/subscribe.md
      - Consumer groups: reference/http/groups.md
      - Group members: reference/http/group-members.md
      - Cluster status: reference/http/cluster.md
      - Membership: reference/http/membership.md
      - Maintenance: reference/http/maintenance.md
      - Health and discovery: reference/http/node.md
  - Internals:
      - Architecture: source/ARCHITECTURE.md
      - Write and read paths: internals/write-and-read-path.md
      - Replication: internals/replication.md
      - Membership: internals/membership.md
      - Storage: internals/storage.md
      - Subscriptions: internals/subscriptions.md
      - Ordered reading: internals/ordering.md
      - Deletion and scavenging: internals/deletion.md
      - Admission: internals/admission.md
      - Kernels: internals/kernels.md
      - Compiled nodes: internals/compiled.md
      - Where the time goes: internals/performance.md
      - Testing: internals/testing.md
