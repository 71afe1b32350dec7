"""Which modules are compiled, and what their authors must know.

mypyc believes annotations, and checks them while the program runs. So in these modules:

* What comes from outside is `object` or `Any` until it is checked. Called `int`, a `True` has become 1
  before any check sees it, and a string raises `TypeError`.
* A value of the type `tuple[a, b]` is copied when it is passed on: a `NamedTuple` loses its names there.
* mypy believes what a condition said of an attribute, also behind a call that changes it. Read it again in
  another function. What mypy takes for unreachable fails the build; a bare `break` or `return` is safe.
* There are no weak references to instances.
* A generator expression is worked out at once, as a list.
* A `list.extend` that raises keeps nothing. `node.requests.queue` rests on the opposite, and is left out.
* Functions, methods and constants cannot be replaced from outside, and classes not derived from (`OPEN`).
  A constant that the simulation varies has an annotation, which keeps it a variable.
* Nothing lets go of the interpreter by itself: other threads run when interpreted code does, or a system
  call. The clocks are interpreted, and every long loop asks one.

What mypyc cannot compile fails the build, and so does what `lowering` knows it to get wrong.
`scripts/test` builds, and runs tests on both kinds of code.
"""

from __future__ import annotations

_BY_FOLDER = {
    "cluster.budgets": "fair_queue peer_inbox request_inbox time_slices",
    "cluster.consensus": "balance ballot candidacy environment flow group leadership"
    " link_health log messages multiraft progress quorum reads"
    " reassignment syncs validation",
    "cluster.membership": "clocks leader_hints liveness registry replica_names router",
    "cluster.protocol": "codec fast_decode frames message_codec node_session payload session",
    "cluster.shell": "replica",
    "cluster.sockets": "connection",
    "cluster.transport": "link peers server_connection",
    "node.compiled": "structs",
    "node.native": "handler",
    "node.observe": "histogram instruments metrics",
    "node.replica": "driver member",
    "node.requests": "context entries service",
    "node.requests.read": "committed filters long_polls pages reads rereads runs scans",
    "node.requests.routing": "parking retries",
    "node.requests.write": "batcher log_view pending responder service_rate",
    "storage.model": "append chunks entry expected log packing partition recent writes",
    "storage.rocksdb": "batch keys pressure",
}
MODULES = frozenset(
    f"allsource.{folder}.{name}" for folder, names in _BY_FOLDER.items() for name in names.split()
)

LIBRARY = "allsource_compiled"
"""mypyc puts all code into one module, of this name with `__mypyc` behind it."""

OPEN = frozenset({"allsource.cluster.sockets.connection.Connection"})
"""Classes that interpreted code derives from."""

INTERPRETED = frozenset({"allsource.storage.model.partition.EntityId"})
"""Classes that stay ordinary ones: a native class cannot be a `str`."""
