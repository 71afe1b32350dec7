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
    "cluster.budgets": "deliveries fair_queue intake turns",
    "cluster.consensus": "balance ballot candidacy environment flow group hosting lanes leadership log"
    " messages moves multiraft progress questions quorum reads sense syncs voter",
    "cluster.membership": "clocks copies hearsay liveness registry router",
    "cluster.protocol": "codec frames message_codec node_session payload quick session",
    "cluster.shell": "replica",
    "cluster.sockets": "connection",
    "cluster.transport": "link peers server_connection",
    "node.compiled": "structs",
    "node.member": "driver member",
    "node.observe": "histogram measures metrics",
    "node.requests": "again answering entries facts filters ingest lanes log_view pace pages parking"
    " reads rereads runs scans service tickets watchers",
    "node.wire": "door",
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
