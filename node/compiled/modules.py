"""The list of compiled modules, and the rules for editing them.

mypyc trusts annotations and enforces them at run time. So in these modules:

- Annotate external input as `object` or `Any` until it is validated. With `int`, `True` becomes 1 before
  any check sees it, and a string raises `TypeError`.
- A value of type `tuple[a, b]` is copied when it is passed, so a `NamedTuple` loses its field names.
- mypy keeps an attribute's narrowed type even after a call that changes it, so read it again in another
  function. Code that mypy considers unreachable fails the build, except a bare `break` or `return`.
- A type alias inside a function is never assigned. Define it in the module.
- A union with an `Annotated` type in a field's annotation becomes `type`. Give it an alias.
- A subclass of `dict` with type parameters is no `dict`. Give it `Generic` as its last base instead.
- Instances cannot be weakly referenced.
- A generator expression is evaluated eagerly, as a list.
- A `list.extend` that raises keeps nothing.
- Functions, methods and constants cannot be patched, and only the classes in `OPEN` can be subclassed. A
  constant that the simulation varies has an annotation, which keeps it a variable.
- Compiled code never releases the GIL by itself. Other threads run only during interpreted code or a system
  call. The clocks are interpreted, and every long loop reads one.

The build fails for code that mypyc cannot compile, or that `lowering` knows it to miscompile.
`scripts/test --full` builds, and runs tests on both kinds of code.
"""

_BY_FOLDER = {
    "cluster.budgets": "peer_inbox request_inbox time_slices",
    "cluster.consensus": "balance candidacy environment group leadership"
    " link_health log messages multiraft progress quorum reads"
    " reassignment syncs validation",
    "cluster.membership": "clocks liveness pauses registry replica_names router",
    "cluster.protocol": "codec fast_decode frames layout message_codec node_session payload session",
    "cluster.shell": "replica",
    "cluster.sockets": "connection",
    "cluster.transport": "link peers server_connection",
    "node.compiled": "structs",
    "node.native": "handler",
    "node.observe": "histogram instruments metrics",
    "node.replica": "driver member",
    "node.requests": "context queue service",
    "node.requests.read": "long_polls reads",
    "node.requests.routing": "wait_queue",
    "node.requests.write": "batcher decider large_appends pending proposer run_clock validator",
    "storage.model": "chunks entry expected log packing partition recent",
    "storage.model.appends": "append append_results decision",
    "storage.reading": "answers committed entries filters log_view reader runs",
    "storage.rocksdb": "batch keys pressure written",
}
MODULES = frozenset(
    f"allsource.{folder}.{name}" for folder, names in _BY_FOLDER.items() for name in names.split()
)

LIBRARY = "allsource_compiled"
"""mypyc puts all code into one module, with this name and the suffix `__mypyc`."""

OPEN = frozenset(
    {
        "allsource.cluster.sockets.connection.Connection",
        "allsource.cluster.consensus.environment.Environment",
    }
)
"""Classes that interpreted code subclasses."""

INTERPRETED = frozenset({"allsource.storage.model.partition.EntityId"})
"""Classes that stay interpreted, because a native class cannot subclass `str`."""
