"""Everything that a released commit spelled differently, as tables from the old form to the new one.

Programs written against a release keep running; an old form raises a `DeprecationWarning` at most. When you
move a module, add a row to `MODULES`. When you move or rename one name, add a row to `NAMES`; if its old
module still exists, that module calls `install(__name__)`. Any other old form gets a row in `FORMS`, and
the code that accepts it names the row.

This module is in the lowest package because every other package uses it. It loads a new module only when a
program asks for an old name.
"""

from __future__ import annotations

import sys
import warnings
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from importlib import import_module
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import CodeType, FrameType, ModuleType
from typing import Any, NamedTuple, TypeVar

PACKAGES: dict[str, str] = {
    "node.access": "node.admission",
    "node.cli": "cli",
    "node.consumer_groups": "cluster.consumer_groups",
    "node.formation": "node.bootstrap",
    "node.groups": "cluster.consumer_groups",
    "node.http.following": "node.http.subscriptions",
    "node.keeping": "node.reconcile",
    "node.member": "node.replica",
    "node.wire": "node.native",
    "storage.following": "storage.subscriptions",
}
"""A package that moved -> its new name. Its modules moved with it, unless `MODULES` says otherwise."""

MODULES: dict[str, str] = {
    "cli.append_input": "cli.events.basic",
    "cli.basic": "cli.events.basic",
    "cli.bench.environment": "cli.bench.measure",
    "cli.bench.report": "cli.bench.command",
    "cli.cause_tree": "cli.events.cause_tree",
    "cli.certs.handshake": "cli.certs.checking",
    "cli.certs.inspection": "cli.certs.issue",
    "cli.certs.report": "cli.certs.command",
    "cli.certs.rotation": "cli.certs.making",
    "cli.checkpoint": "cli.recovery.checkpoint",
    "cli.compile": "cli.nodes.compile",
    "cli.configure": "cli.nodes.configure",
    "cli.control.security": "cli.nodes.status",
    "cli.drill.page.file": "cli.drill.command",
    "cli.drill.page.markup": "cli.drill.page.charts",
    "cli.drill.page.style": "cli.drill.page.document",
    "cli.event_fields": "cli.event_text.event_fields",
    "cli.find": "cli.events.find",
    "cli.group_waits": "cli.consumers.group_waits",
    "cli.groups": "cli.consumers.groups",
    "cli.init.steps": "cli.init.command",
    "cli.launch.sampling": "cli.launch.table",
    "cli.launch.shop": "cli.launch.demo",
    "cli.legacy_data_dir": "cli.preflight",
    "cli.machine": "cli.nodes.machine",
    "cli.members.screen": "cli.members.command",
    "cli.node": "cli.nodes.node",
    "cli.outbox": "cli.consumers.outbox",
    "cli.postgres_check": "cli.preflight",
    "cli.rebuild": "cli.consumers.rebuild",
    "cli.records": "cli.event_text.records",
    "cli.recover": "cli.recovery.recover",
    "cli.remove": "cli.deletion.remove",
    "cli.restore": "cli.recovery.restore",
    "cli.restore_report": "cli.recovery.restore_report",
    "cli.retention": "cli.deletion.retention",
    "cli.scavenge": "cli.deletion.scavenge",
    "cli.schema_versions": "cli.event_text.schema_versions",
    "cli.show": "cli.event_text.show",
    "cli.status": "cli.nodes.status",
    "cli.stdio": "cli",
    "cli.streams": "cli.events.streams",
    "cli.timers": "cli.events.timers",
    "cli.transfer.causes": "cli.transfer.importer.causes",
    "cli.transfer.checking": "cli.transfer.importer.checking",
    "cli.transfer.completeness": "cli.transfer.export_format.completeness",
    "cli.transfer.csv_rows": "cli.transfer.inputs.csv_rows",
    "cli.transfer.deleted": "cli.transfer.importer.deleted",
    "cli.transfer.deleted_copies": "cli.transfer.stream_state.deleted_copies",
    "cli.transfer.deleted_ids": "cli.transfer.exporter.deleted_ids",
    "cli.transfer.deletions": "cli.transfer.stream_state.deletions cli.transfer.stream_state.removing"
    " cli.transfer.stream_state.stream_marks",
    "cli.transfer.erased_timers": "cli.transfer.stream_state.erased_timers",
    "cli.transfer.events": "cli.transfer.inputs.events",
    "cli.transfer.export": "cli.transfer.exporter.export",
    "cli.transfer.export_mark": "cli.transfer.importer.export_mark",
    "cli.transfer.foreign": "cli.transfer.inputs.foreign",
    "cli.transfer.forgotten": "cli.transfer.precautions.forgotten",
    "cli.transfer.id_changes": "cli.transfer.precautions.id_changes",
    "cli.transfer.id_field": "cli.transfer.inputs.id_field",
    "cli.transfer.importing": "cli.transfer.importer.importing",
    "cli.transfer.input_mark": "cli.transfer.precautions.input_mark",
    "cli.transfer.input_part": "cli.transfer.importer.input_part",
    "cli.transfer.later_lines": "cli.transfer.stream_state.later_lines",
    "cli.transfer.lines": "cli.transfer.export_format.lines",
    "cli.transfer.load": "cli.transfer.importer.load",
    "cli.transfer.loose_times": "cli.transfer.precautions.loose_times",
    "cli.transfer.newest": "cli.transfer.exporter.newest",
    "cli.transfer.old_copies": "cli.transfer.stream_state.old_copies",
    "cli.transfer.parquet": "cli.transfer.export_format.parquet",
    "cli.transfer.piped": "cli.transfer.importer.piped",
    "cli.transfer.reaches": "cli.transfer.stream_state.reaches",
    "cli.transfer.reading": "cli.transfer.inputs.reading",
    "cli.transfer.repeats": "cli.transfer.precautions.repeats",
    "cli.transfer.report": "cli.transfer.importer.report",
    "cli.transfer.reused_ids": "cli.transfer.importer.reused_ids",
    "cli.transfer.row_versions": "cli.transfer.inputs.row_versions",
    "cli.transfer.sections": "cli.transfer.export_format.sections",
    "cli.transfer.seen_rows": "cli.transfer.inputs.seen_rows",
    "cli.transfer.selection": "cli.transfer.exporter.selection",
    "cli.transfer.sorting": "cli.transfer.importer.sorting",
    "cli.transfer.source": "cli.transfer.inputs.source",
    "cli.transfer.storing": "cli.transfer.importer.storing",
    "cli.transfer.suggestions": "cli.transfer.inputs.suggestions",
    "cli.transfer.tail": "cli.transfer.exporter.tail",
    "cli.transfer.text_encodings": "cli.transfer.precautions.text_encodings",
    "cli.transfer.timers": "cli.transfer.stream_state.timers cli.transfer.stream_state.exported_timers",
    "cli.transfer.wrapped": "cli.transfer.inputs.wrapped",
    "cli.trust": "cli.web",
    "cli.users.grant_options": "cli.users.edit",
    "cli.verify": "cli.recovery.verify",
    "cli.why": "cli.events.why",
    "cli.worker": "cli.consumers.worker",
    "client.addresses": "client.cluster_map",
    "client.blocking_groups": "client.blocking",
    "client.blocking_subscription": "client.blocking",
    "client.consuming.blocking_tables": "client.read_models.blocking_tables",
    "client.consuming.error_text": "client.consuming.attempts",
    "client.consuming.errors": "client.errors",
    "client.consuming.held_positions": "client.read_models.held_positions",
    "client.consuming.holding": "client.consuming.partition_worker",
    "client.consuming.last_commit": "client.read_models.last_commit",
    "client.consuming.persistence": "client.consuming.retry",
    "client.consuming.progress": "client.consuming.partition_worker",
    "client.consuming.rebuild": "client.read_models.rebuild",
    "client.consuming.retrying_table": "client.read_models.retrying_table",
    "client.consuming.row_locks": "client.read_models.row_locks",
    "client.consuming.sqlalchemy_table": "client.read_models.sqlalchemy_table",
    "client.consuming.table_parking": "client.read_models.table_parking",
    "client.consuming.table_schema": "client.read_models.tables",
    "client.consuming.tables": "client.read_models.tables",
    "client.consuming.threads": "client.read_models.threads",
    "client.consuming.vitals": "client.consuming.shared_state client.read_models.advance_check",
    "client.encryption": "client.arguments",
    "client.facts": "client.paging",
    "client.following": "client.feed",
    "client.gate": "client.inflight",
    "client.life": "client.client",
    "client.limits": "client.client",
    "client.pages": "client.unpacking",
    "client.routes": "client.cluster_map",
    "client.same_cluster": "client.opening",
    "client.statistics": "client.paging",
    "client.tls": "client.arguments",
    "client.watch": "client.monitor",
    "cluster.budgets.deliveries": "cluster.budgets.peer_inbox",
    "cluster.budgets.fair_queue": "cluster.budgets.time_slices",
    "cluster.budgets.holdings": "cluster.budgets.memory",
    "cluster.budgets.intake": "cluster.budgets.request_inbox",
    "cluster.budgets.shares": "cluster.budgets.fair_share",
    "cluster.budgets.strangers": "cluster.budgets.unauthenticated",
    "cluster.budgets.turns": "cluster.budgets.time_slices",
    "cluster.codec": "cluster.protocol.codec cluster.protocol.payload cluster.protocol.kinds",
    "cluster.connection": "cluster.sockets.connection",
    "cluster.consensus.ballot": "cluster.consensus.quorum",
    "cluster.consensus.flow": "cluster.consensus.progress",
    "cluster.consensus.hosting": "cluster.consensus.multiraft",
    "cluster.consensus.lanes": "cluster.consensus.link_health",
    "cluster.consensus.moves": "cluster.consensus.reassignment",
    "cluster.consensus.questions": "cluster.consensus.multiraft",
    "cluster.consensus.reconfiguration": "cluster.consensus.reassignment",
    "cluster.consensus.sense": "cluster.consensus.validation",
    "cluster.consensus.voter": "cluster.consensus.group",
    "cluster.frames": "cluster.protocol.frames",
    "cluster.handshake": "cluster.protocol.handshake cluster.protocol.handshake_frames",
    "cluster.liveness": "cluster.membership.liveness",
    "cluster.membership.copies": "cluster.membership.replica_names",
    "cluster.membership.hearsay": "cluster.membership.registry",
    "cluster.membership.leader_hints": "cluster.membership.registry",
    "cluster.message_codec": "cluster.protocol.message_codec",
    "cluster.peers": "cluster.transport.peers cluster.transport.link",
    "cluster.placement": "cluster.membership.placement",
    "cluster.protocol.access_token": "cluster.protocol.user_proof",
    "cluster.protocol.acquaintance": "cluster.protocol.incarnations",
    "cluster.protocol.certified": "cluster.protocol.certificate_names",
    "cluster.protocol.following": "cluster.protocol.subscriptions",
    "cluster.protocol.quick": "cluster.protocol.fast_decode",
    "cluster.registry": "cluster.membership.registry",
    "cluster.replica": "cluster.shell.replica",
    "cluster.requests": "cluster.protocol.requests storage.model.answers storage.model.appends.append"
    " storage.model.appends.decision storage.model.appends.append_results",
    "cluster.router": "cluster.membership.router",
    "cluster.server": "cluster.transport.server cluster.transport.server_connection",
    "cluster.session": "cluster.protocol.session cluster.protocol.node_session",
    "cluster.sockets.pem": "cluster.sockets.tls",
    "cluster.transport.accept_policy": "cluster.transport.server",
    "cluster.transport.entrance": "cluster.transport.server",
    "cluster.transport.greeting": "cluster.transport.certificates",
    "cluster.transport.principal": "cluster.budgets.request_inbox",
    "cluster.transport.ration": "cluster.transport.accept_budget",
    "cluster.transport.sluice": "cluster.transport.tls_throttle",
    "cluster.transport.tls_probe": "cluster.transport.certificates",
    "config.client_secret": "config.schema",
    "config.describe": "config.fields",
    "config.exposure": "config.file_permissions",
    "config.knobs": "config.fields",
    "config.network_exposure": "config.listening",
    "config.openness": "config.listening",
    "config.padded_secrets": "config.load",
    "config.promise": "config.durability",
    "eventsourcing.errors": "eventsourcing.library",
    "eventsourcing.removed": "eventsourcing.sequences",
    "eventsourcing.retrying": "eventsourcing.sequences",
    "node.access.keeper": "node.admission.watcher",
    "node.access.limits": "node.admission.users",
    "node.access.refusal": "node.admission.authorization",
    "node.access.veil": "node.admission.redaction",
    "node.activity.timeline": "node.activity.failovers",
    "node.admission.auditing": "node.admission.pipeline",
    "node.admission.limits": "node.admission.users",
    "node.audit.allowance": "node.audit.trail",
    "node.audit.rate_limit": "node.audit.trail",
    "node.audit.record": "node.audit.trail",
    "node.bootstrap.migrated": "node.bootstrap.join_state",
    "node.bootstrap.peer_events": "node.participation",
    "node.cli.ask": "cli.events.basic cli.nodes.status",
    "node.cli.bench.facts": "cli.bench.measure",
    "node.cli.certs.greeting": "cli.certs.checking",
    "node.cli.certs.judge": "cli.certs.issue",
    "node.cli.certs.said": "cli.certs.command",
    "node.cli.control.picture": "cli.control.status",
    "node.cli.driver": "cli.preflight",
    "node.cli.elsewhere": "cli.preflight",
    "node.cli.figures": "cli.numbers",
    "node.cli.given": "cli.events.basic",
    "node.cli.launch.sight": "cli.launch.table",
    "node.cli.members.door": "cli.members.api",
    "node.cli.members.words": "cli.members.report",
    "node.cli.put": "cli.atomic_file",
    "node.cli.standard": "cli",
    "node.cli.transfer.choice": "cli.transfer.exporter.selection",
    "node.cli.transfer.inflow": "cli.transfer.inputs.source",
    "node.cli.transfer.pace": "cli.transfer.progress",
    "node.cli.users.given": "cli.users.edit",
    "node.console.origins": "node.console.site",
    "node.consumer_groups.assignment": "cluster.consumer_groups.coordinator",
    "node.formation.acquaintances": "node.bootstrap.incarnations",
    "node.formation.copies": "node.reconcile.local_replicas",
    "node.formation.encounters": "node.participation",
    "node.formation.formation": "node.bootstrap.join_state",
    "node.groups.desk": "cluster.consumer_groups.host",
    "node.histogram": "node.observe.histogram",
    "node.http.activity": "node.http.cluster",
    "node.http.acts": "node.http.callers",
    "node.http.answers": "node.http.responses",
    "node.http.auditing": "node.http.callers",
    "node.http.byte_budget": "cluster.budgets.memory",
    "node.http.cloudevents.redelivery": "node.http.cloudevents.incoming",
    "node.http.complaints": "node.http.error_log",
    "node.http.cors": "node.http.guards",
    "node.http.deletions": "node.http.writes",
    "node.http.door": "node.http.listener",
    "node.http.following.outlets": "node.http.subscriptions.transports",
    "node.http.gate": "node.admission.pipeline",
    "node.http.groups.listing": "node.http.groups.routes",
    "node.http.holder": "node.http.connection_context",
    "node.http.me": "node.http.about",
    "node.http.openapi.errors": "node.http.openapi.document",
    "node.http.openapi.operation": "node.http.operations",
    "node.http.openapi.parameters": "node.http.queries",
    "node.http.openapi.refusals": "node.http.openapi.document",
    "node.http.patience": "node.http.timeouts",
    "node.http.streams": "node.http.reads",
    "node.ingest": "node.requests.write.batcher",
    "node.keeping.keeper": "node.reconcile.reconciler",
    "node.keeping.steward": "node.reconcile.controller",
    "node.loopback_watch": "node.observe.loopback_watch",
    "node.measures": "node.observe.instruments",
    "node.member.damage": "node.reconcile.local_replicas",
    "node.member.ending": "node.replica.exit",
    "node.member.watch": "node.replica.monitors",
    "node.metrics": "node.observe.metrics",
    "node.observe.log_sink": "storage.process_log",
    "node.observe.logging": "storage.process_log",
    "node.observe.measures": "node.observe.instruments",
    "node.observe.reminder": "node.observe.log_backoff",
    "node.part": "node.participation",
    "node.prometheus": "node.observe.prometheus",
    "node.queue": "node.requests.queue",
    "node.reads": "node.requests.read.reads",
    "node.reconcile.eraser": "node.reconcile.controller",
    "node.replica.clock_watch": "node.replica.monitors",
    "node.replica.cut_guard": "node.replica.scavenger",
    "node.replica.quarantine": "node.reconcile.local_replicas",
    "node.requests.again": "node.requests.routing.wait_queue",
    "node.requests.answering": "node.requests.write.pending",
    "node.requests.crowd": "node.requests.read.long_polls",
    "node.requests.entries": "storage.reading.entries",
    "node.requests.facts": "storage.reading.committed",
    "node.requests.filters": "storage.reading.filters",
    "node.requests.forwarding": "node.requests.routing.forwarding",
    "node.requests.ingest": "node.requests.write.batcher",
    "node.requests.lanes": "node.requests.write.pending",
    "node.requests.listing": "node.requests.read.pages",
    "node.requests.log_view": "storage.reading.log_view",
    "node.requests.own": "node.requests.internal",
    "node.requests.pace": "node.requests.queue",
    "node.requests.pages": "node.requests.read.pages storage.reading.reader",
    "node.requests.parking": "node.requests.routing.wait_queue",
    "node.requests.read.waiter_limit": "node.requests.read.long_polls",
    "node.requests.reads": "node.requests.read.reads",
    "node.requests.rereads": "storage.reading.reader",
    "node.requests.routing.retries": "node.requests.routing.wait_queue",
    "node.requests.runs": "storage.reading.runs",
    "node.requests.scans": "storage.reading.reader",
    "node.requests.stored": "node.requests.write.tag_quota",
    "node.requests.tickets": "node.requests.context",
    "node.requests.watchers": "node.requests.read.long_polls",
    "node.requests.write.log_view": "storage.reading.log_view",
    "node.requests.write.responder": "node.requests.write.pending",
    "node.requests.write.service_rate": "node.requests.queue",
    "node.retention.groups": "node.retention.service",
    "node.scavenging": "node.checkpoints",
    "node.service": "node.requests.service",
    "node.tickets": "node.requests.context",
    "node.view": "node.status",
    "node.wire.door": "node.native.handler",
    "repository.address": "repository.cluster",
    "repository.link": "repository.cluster",
    "storage.answers": "storage.model.answers storage.model.times",
    "storage.audit": "storage.model.recovery.verification",
    "storage.checkpoint": "storage.files.checkpoint storage.model.errors",
    "storage.concurrency.background": "storage.concurrency.event_loop",
    "storage.directory": "storage.files.directory storage.files.format storage.files.synced",
    "storage.embedded.log_scavenging": "storage.embedded.scavenging",
    "storage.embedded.queries": "storage.model.queries",
    "storage.embedded.questions": "storage.model.queries",
    "storage.entry": "storage.model.entry",
    "storage.errors": "storage.model.errors",
    "storage.events": "storage.model.events storage.model.blobs",
    "storage.expected": "storage.model.expected",
    "storage.files.cut": "storage.files.checkpoint",
    "storage.files.restoring": "storage.files.directory",
    "storage.files.room": "storage.files.disk_full",
    "storage.group_sync": "storage.embedded.group_sync",
    "storage.keys": "storage.rocksdb.keys",
    "storage.log_repository": "storage.embedded.log_repository",
    "storage.model.append": "storage.model.appends.append",
    "storage.model.append_context": "storage.model.appends.append_context",
    "storage.model.append_fields": "storage.model.appends.append_fields",
    "storage.model.append_results": "storage.model.appends.append_results",
    "storage.model.audit": "storage.model.recovery.verification",
    "storage.model.conditions": "storage.model.appends.conditions",
    "storage.model.decision": "storage.model.appends.decision",
    "storage.model.deleted_parts": "storage.model.deletion.deleted_parts",
    "storage.model.deletions": "storage.model.deletion.deletions",
    "storage.model.erasure_archive": "storage.model.deletion.erasure_archive",
    "storage.model.finding": "storage.model.reads.finding",
    "storage.model.following": "storage.model.reads.subscriptions",
    "storage.model.forced": "storage.model.recovery.forced",
    "storage.model.group_filter": "storage.model.stream_names.group_filter",
    "storage.model.groups": "storage.model.stream_names.groups",
    "storage.model.kept_ids": "storage.model.appends.kept_ids",
    "storage.model.matching": "storage.model.reads.matching",
    "storage.model.notices": "storage.model.reads.notices",
    "storage.model.ordering": "storage.model.reads.ordering",
    "storage.model.pages": "storage.model.reads.pages",
    "storage.model.prefixes": "storage.model.stream_names.prefixes",
    "storage.model.priority": "storage.model.appends.priority",
    "storage.model.receipts": "storage.model.appends.receipts",
    "storage.model.restore_deletions": "storage.model.recovery.restore_deletions",
    "storage.model.restore_point": "storage.model.recovery.restore_point",
    "storage.model.restore_timers": "storage.model.timer_state.restore_timers",
    "storage.model.retention": "storage.model.deletion.retention",
    "storage.model.retention_plan": "storage.model.cleanup.retention_plan",
    "storage.model.retention_sizes": "storage.model.cleanup.retention_sizes",
    "storage.model.scavenge": "storage.model.cleanup.scavenge",
    "storage.model.snapshots": "storage.model.stream_names.snapshots",
    "storage.model.stored_errors": "storage.model.deletion.stored_errors",
    "storage.model.subscriptions": "storage.model.reads.subscriptions",
    "storage.model.timed_append": "storage.model.timer_rules.timed_append",
    "storage.model.timer_causes": "storage.model.timer_state.timer_causes",
    "storage.model.timer_changes": "storage.model.timer_rules.timer_changes",
    "storage.model.timer_history": "storage.model.timer_state.timer_history",
    "storage.model.timer_imports": "storage.model.timer_rules.timer_imports",
    "storage.model.timer_plan": "storage.model.timer_rules.timer_plan",
    "storage.model.timer_records": "storage.model.timer_state.timer_records",
    "storage.model.timer_scan": "storage.model.timer_state.timer_scan",
    "storage.model.timer_stamps": "storage.model.timer_state.timer_stamps",
    "storage.model.verification": "storage.model.recovery.verification",
    "storage.model.writes": "storage.model.log",
    "storage.partition": "storage.model.partition",
    "storage.postgres.jsonb": "storage.postgres.tables",
    "storage.postgres.reading": "storage.postgres.storage",
    "storage.postgres.retention": "storage.postgres.scavenging",
    "storage.postgres.seen": "storage.postgres.key_filter",
    "storage.reading.rereads": "storage.reading.reader",
    "storage.reading.retries": "storage.reading.committed",
    "storage.reading.scans": "storage.reading.reader",
    "storage.rocksdb.figures": "storage.rocksdb.metrics",
    "storage.rocksdb.forking": "storage.rocksdb.database",
    "storage.rocksdb.mending": "storage.rocksdb.repair",
    "storage.rocksdb.padding": "storage.rocksdb.wal",
    "storage.rocksdb.reading": "storage.rocksdb.storage",
    "storage.rocksdb.tidying": "storage.rocksdb.reclaim",
    "storage.rocksdb_adoption": "storage.rocksdb.adoption",
    "storage.rocksdb_batch": "storage.rocksdb.batch",
    "storage.rocksdb_checkpoint": "storage.rocksdb.checkpoint",
    "storage.rocksdb_database": "storage.rocksdb.database",
    "storage.rocksdb_metrics": "storage.rocksdb.metrics",
    "storage.rocksdb_opening": "storage.rocksdb.opening",
    "storage.rocksdb_options": "storage.rocksdb.options",
    "storage.rocksdb_pressure": "storage.rocksdb.pressure",
    "storage.stream_repository": "storage.embedded.stream_repository storage.model.queries",
    "storage.streams": "storage.model.streams",
    "storage.subscriptions.causes": "storage.appending.causes",
    "storage.subscriptions.contexts": "storage.appending.contexts",
    "storage.subscriptions.group_control": "storage.groups.group_control",
    "storage.subscriptions.group_records": "storage.groups.group_records",
    "storage.subscriptions.listing": "storage.groups.listing",
    "storage.subscriptions.outputs": "storage.appending.outputs",
    "storage.subscriptions.parked_index": "storage.groups.parked_index",
    "storage.subscriptions.reused_events": "storage.appending.reused_events",
    "storage.subscriptions.stream_standing": "storage.groups.stream_standing",
    "storage.writes": "storage.model.log",
    "telemetry.events": "telemetry.spans",
    "typed.errors": "typed.registry",
    "typed.following": "typed.store",
    "typed.snapshots": "typed.aggregate",
    "typed.upcasting": "typed.registry",
}
"""A module that no longer exists -> the modules that hold its names, searched in order. All are below
`allsource`."""

NAMES: dict[str, str] = {
    "cluster.requests.Chunk": "cluster.protocol.requests.Run",
    "client.consuming.vitals.Vitals": "client.consuming.shared_state.SharedState",
    "client.facts.ClientFacts": "client.client.Client",
    "client.life.ClientLife": "client.client.Client",
    "config.knobs.Knob": "config.fields.SettingField",
    "config.knobs.knobs_of": "config.fields.fields_of",
    "client.client.Expected": "storage.model.expected.Expectation",
    "storage.answers.Appended": "storage.model.answers.AppendResult",
    "storage.answers.AppendedTo": "storage.model.answers.AppendedStream",
    "storage.events.json_bytes": "storage.model.json_text.json_bytes",
    "storage.model.deletion.deletions.DeletionLookup": "storage.model.deletion.views.DeletionLookup",
    "storage.model.deletion.deletions.DeletionRecords": "storage.model.deletion.views.DeletionRecords",
    "storage.model.deletion.deletions.DeletionView": "storage.model.deletion.views.DeletionView",
    "storage.model.deletion.deletions.DeletionViews": "storage.model.deletion.views.DeletionViews",
    "storage.model.deletion.deletions.head_of": "storage.model.deletion.views.head_of",
    "storage.model.deletion.deletions.state_at": "storage.model.deletion.views.state_at",
    "storage.model.errors.BEGIN_ANEW": "storage.model.errors.STORE_ADVICE",
    "storage.model.errors.PEERS_GO_ON": "storage.model.errors.PARTITION_ADVICE",
}
"""A name that was renamed, or that left a module which still exists -> its new place."""


class Form(NamedTuple):
    """An old way to call, and what replaces it."""

    old: str
    new: str


FORMS: dict[str, Form] = {
    "expected": Form("`append(expected=...)`", "`expected_version=...`"),
    "from_zero": Form("`from_version=0` or `from_position=0`", "`None`, or no argument"),
    "limit_zero": Form("`limit=0` for all events or streams of a repository", "`limit=None`"),
    "any_tag": Form("`expected_tag=-1` for no check in a repository", "`None`, or no argument"),
    "route_read": Form("`RequestRouter.route_read`", "`route` or `route_local`"),
    "yields": Form("`yields` of `Node` and `NodeRegistry`, or `set_node_yields`", "`readiness`"),
    "page_chunks": Form("`PartitionPage.chunks`", "`runs`"),
    "dataclass": Form("`dataclasses.replace` or `asdict` on an event or a result", "`_replace`, `_asdict`"),
    "json_values": Form("A non-string key or a lone surrogate in JSON", "string keys, valid text"),
    "reserved_stream": Form("Creating a stream whose name begins with `$`", "another name"),
    "expected_flag": Form("`allsource append --expected`", "`--expected-version`"),
    "append_without_data": Form("`allsource append` of a typed event without data", "the data `null`"),
    "secret_as_client_key": Form("`secret` as a client's key, if no other is named", "`client_secret`"),
    "untyped_body": Form("A POST without a JSON content type, not from a browser", "`application/json`"),
    "insecure": Form("An upgraded cluster on a network without `tls` and `auth`", "both, or `insecure`"),
    "example_secret": Form("An upgraded cluster on a network with an example's secret", "your own secret"),
    "frame_bytes_max": Form("An upgraded cluster's smaller frame limit", "a larger `frame_bytes_max`"),
    "data_dir": Form("An upgraded node's `data_dir` below the current directory", "an absolute path"),
    "any_host": Form("An upgraded node that serves programs under any `Host`", "`http.allowed_hosts`"),
    "msgpack_values": Form("An upgraded node's default of values in msgpack", "`http.msgpack_data`"),
    "checkpoints_max": Form("An upgraded node's default of 1000 checkpoints", "`limits.checkpoints_max`"),
    "reserved_streams": Form("An upgraded node that allows `$` names", "`limits.reserved_streams`"),
}
"""Every other old form that is still accepted. "Upgraded" means that release 0.1 wrote the data."""


class _Unset:
    def __repr__(self) -> str:
        return "<deprecated>"


UNSET: Any = _Unset()
"""The default of a deprecated keyword argument."""

_ROOT = "allsource."
_F = TypeVar("_F", bound=Callable[..., Any])


def notice(form: str) -> str:
    """The sentence that tells a user about a row of `FORMS`."""
    return f"{FORMS[form].old} is deprecated; use {FORMS[form].new}"


def warn(form: str) -> None:
    """Warn the calling program that it uses a row of `FORMS`."""
    _warn(notice(form))


def tolerates(form: str) -> bool:
    """Warn about a value that 0.1 accepted and 0.2 refused. Returns False where the program turns
    the warning into an error: the caller then refuses the value with the error that 0.2 raised."""
    try:
        warn(form)
    except DeprecationWarning:
        return False
    return True


def hides(keyword: str) -> Callable[[_F], _F]:
    """Leave a deprecated keyword argument out of a function's documented signature. Calls cost no more."""
    from inspect import signature

    def decorate(function: _F) -> _F:
        whole = signature(function)
        documented = [parameter for parameter in whole.parameters.values() if parameter.name != keyword]
        vars(function)["__signature__"] = whole.replace(parameters=documented)
        return function

    return decorate


def install(module: str) -> None:
    """Make the old modules importable, and give `module` the old names that it has lost."""
    if _FINDER not in sys.meta_path:
        sys.meta_path.append(_FINDER)  # last, so that a real module always wins
    vars(sys.modules[module]).setdefault("__getattr__", partial(_old_attribute, module.removeprefix(_ROOT)))


def keep_dataclass_functions(cls: type[Any]) -> None:
    """Make `dataclasses.replace`, `asdict` and `fields` accept a named tuple that a release had as a
    dataclass (row `dataclass`)."""
    from dataclasses import make_dataclass

    model = make_dataclass(cls.__name__, cls.__match_args__, frozen=True, repr=False, eq=False)
    for name in ("__dataclass_fields__", "__dataclass_params__"):
        setattr(cls, name, getattr(model, name))


def _old_attribute(module: str, name: str) -> Any:
    old = f"{module}.{name}"
    if _successors(old):
        return import_module(_ROOT + old)
    if old in NAMES:
        places = [NAMES[old]]
    elif name == "__all__" and _successors(module):
        return _public_names(module)
    else:
        places = [] if name.startswith("__") else [f"{new}.{name}" for new in _successors(module)]
    for place in places:
        new_module, _, new_name = place.rpartition(".")
        value = getattr(import_module(_ROOT + new_module), new_name, UNSET)
        if value is not UNSET:
            _warn(f"{_ROOT}{old} is deprecated; use {_ROOT}{place}")
            return value
    raise AttributeError(f"module {_ROOT + module!r} has no attribute {name!r}")


def _successors(module: str) -> list[str]:
    if module in MODULES:
        return MODULES[module].split()
    for old, new in PACKAGES.items():
        if f"{module}.".startswith(f"{old}."):
            moved = new + module.removeprefix(old)
            with suppress(ModuleNotFoundError):
                return [moved] if find_spec(_ROOT + moved) else []
    return []


def _public_names(module: str) -> list[str]:
    names = {name for new in _successors(module) for name in vars(import_module(_ROOT + new))}
    names.update(name for place, _, name in (old.rpartition(".") for old in NAMES) if place == module)
    return sorted(name for name in names if not name.startswith("_"))


def _warn(message: str) -> None:
    """Attribute the warning to the first caller outside allsource: Python shows or hides it by that."""
    level = 1
    frame: FrameType | None = sys._getframe()
    while frame is not None and frame.f_globals.get("__name__", "").startswith(_ROOT):
        frame, level = frame.f_back, level + 1
    warnings.warn(message, DeprecationWarning, stacklevel=level)


class _OldModules:
    """Imports each old module as an empty module that looks its names up on demand."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        successors = _successors(name.removeprefix(_ROOT)) if name.startswith(_ROOT) else []
        if not successors:
            return None
        is_package = getattr(find_spec(_ROOT + successors[0]), "submodule_search_locations", None)
        # Not derived from `importlib.abc.Loader`, which is slow to import.
        return ModuleSpec(name, self, is_package=bool(is_package))  # type: ignore[arg-type]

    def get_code(self, name: str) -> CodeType:
        """What `python -m` runs for an old package."""
        return compile(f"import {_ROOT}{_successors(name.removeprefix(_ROOT))[0]}", name, "exec")

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        install(module.__name__)


_FINDER = _OldModules()
