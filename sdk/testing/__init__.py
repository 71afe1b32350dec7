"""A pytest plugin that gives an application's tests a real store.

In the project's top-level `conftest.py`::

    pytest_plugins = ["allsource.testing"]

and in a test::

    async def test_an_order_is_stored_once(allsource_node, allsource_client):
        allsource_node.leave_next_append_unknown(stored=True)
        ...

fixtures  `allsource_store`, `allsource_node` and `allsource_client`
store     `MemoryStore`, for fixtures of another scope, and for programs without pytest
node      `MemoryNode`, which also has HTTP and faults
clock     the store's time, which a test can advance
working   `Application`: the consumers and the relay of a test, and the wait until they are idle
freezing  keeps the node running while a test freezes time
faults    the faults that can be injected

The plugin is enabled by name, because an entry point would load it into every project that installs
allsource. Each test gets its own in-memory store; to test a failover, use `allsource launch` or `allsource
drill`. Faults follow the real protocol: an outcome becomes unknown at the call's deadline, so such a test
takes as long as its `timeout_s`. No other package imports this one.
"""

try:
    from allsource.testing.fixtures import allsource_client, allsource_node, allsource_store
except ModuleNotFoundError as error:  # `MemoryNode` works without pytest
    if error.name != "pytest":
        raise
else:
    __all__ = ["allsource_client", "allsource_node", "allsource_store"]
