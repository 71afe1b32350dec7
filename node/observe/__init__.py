"""A node's metrics, log and audit lines.

* `instruments`: the calls through which the request paths record metrics.
* `metrics`, `histogram`: lock-free counters and histograms.
* `prometheus`: exports them.
* `ports`: groups the monitors of callers, certificates, connection limits and reloads.
* `insecure_callers`: counts plain and anonymous callers while a cluster moves to TLS and users.
* `certificate_watch`: announces the expiry of certificates.
* `connection_limits`: reports the connections that were refused at a limit.
* `startup_log`: what a starting node logs about its store and its addresses.
* `loopback_watch`: warns about host names that resolve to a loopback address.
* `pause_watch`: reports the node's own pauses and slow syncs.
* `token_watch`: reports access tokens that expire soon, and users that are not confirmed.
* `reloads`: reports failed reloads, and users that differ between nodes.
* `log_backoff`: limits how often a lasting condition or a repeated event is logged.
* `leadership`: merges leadership changes into one log line.
* `control_partition`: names that partition in errors and log lines.
* `audit`: logs administrative actions and rejected credentials.

`storage.process_log` writes the lines. Nothing here makes a decision, and no decision waits for it.
"""
