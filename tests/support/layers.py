"""The packages and modules that must be pure."""

from __future__ import annotations

PURE = (
    "allsource.cluster.budgets",
    "allsource.cluster.consensus",
    "allsource.cluster.membership",
    "allsource.cluster.protocol",
    "allsource.config.backends",
    "allsource.config.compat",
    "allsource.config.connection_string",
    "allsource.config.schema",
    "allsource.config.yaml_loader",
    "allsource.cli.certs.issue",
    "allsource.cli.users.edit",
    "allsource.node.activity.failovers",
    "allsource.node.activity.lag",
    "allsource.node.activity.report",
    "allsource.node.activity.traffic",
    "allsource.node.admission.accounts",
    "allsource.node.admission.grants",
    "allsource.node.admission.users",
    "allsource.node.admission.authorization",
    "allsource.node.admission.redaction",
    "allsource.node.consumer_groups",
    "allsource.node.http.timeouts",
    "allsource.node.observe.histogram",
    "allsource.storage.files.descriptors",
    "allsource.storage.interface",
    "allsource.storage.model",
    "allsource.storage.postgres.overlay",
    "allsource.storage.postgres.key_filter",
    "allsource.storage.reading",
    "allsource.storage.rocksdb.keys",
    "allsource.typed.codecs",
    "allsource.typed.registry",
)
"""Code that can be tested and simulated without a socket, a clock or randomness."""
