"""Admission: authorization and per-user limits.

* `pipeline`: the steps that both ports apply to a request.
* `grants`: roles, and the name patterns that they are granted on.
* `users`: users with their tokens, certificates, grants and limits.
* `authorization`: decides whether a user may make a request.
* `redaction`: removes from a response what the user may not see.
* `label_marks`: records and shows the times of erasures by label, each within its streams.
* `accounts`: enforces the limits on this node.
* `writing`: formats the entries of a users file.
* `file`: parses and validates the users file.
* `watcher`: holds the current users, and reloads the file. `node.users` decides what that changes.

All but `pipeline`, `label_marks` and the last two are pure.

The node that the client reached decides; requests forwarded by peers are trusted.

Grants cover names, whether or not they exist. A decision needs no lookup, and a denial does not reveal what
exists.

Everything that a request touches is checked separately. An append under a tag needs both the stream and the
tag, because it advances the tag's number, on which others rely.

The client secret bypasses grants: its holder may make any request. To introduce users, move applications
from the secret to tokens one at a time.
"""
