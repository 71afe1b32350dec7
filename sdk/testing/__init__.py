"""testing: a real node for the tests of applications. A plugin of pytest.

In the `conftest.py` at the top of a project::

    pytest_plugins = ["allsource.testing"]

and in a test::

    async def test_an_order_is_stored_once(allsource_node, allsource_client):
        allsource_node.leave_next_append_unknown(stored=True)
        ...

What lives here
    fixtures  `allsource_node` and `allsource_client`
    node      `MemoryNode`, of which a project can make fixtures of another scope
    faults    what a request may meet instead of its answer

What may not
    Anything that a running cluster needs. This room may import all others, and none imports it.

Trade-offs
    *A plugin by name, not by installation.* An entry point would load it into every test run of every
    project that has allsource installed; in return a project writes one line.

    *One node, with everything in memory.* It is ready in some tens of milliseconds, so that each test has
    its own. What only several nodes show (a failover) is for `allsource launch` and `allsource drill`.

    *Faults go by the real protocol.* An outcome is unknown when the deadline of the call has passed, so
    such a test takes as long as the `timeout_s` that it gives.
"""

from allsource.testing.fixtures import allsource_client, allsource_node

__all__ = ["allsource_client", "allsource_node"]
