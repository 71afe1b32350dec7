"""A node reports a reload that has failed, and users that differ from its peers'."""

from dataclasses import replace

import structlog
from structlog.testing import LogCapture

from allsource.config.schema import AuthSettings
from allsource.node.admission.grants import Grant
from allsource.node.admission.users import User, UserLimits, Users
from allsource.node.observe.reloads import ROLLOUT_S, Reloads
from allsource.node.running import start_node
from tests.node.users import grant, listed, write_users
from tests.support.nodes import Nodes, _quiet, settings_in
from tests.waiting import until

__all__ = ["_quiet"]


def test_the_digest_covers_every_property_of_a_user_but_no_order():
    reads = Grant(frozenset({"read"}), streams=("a", "b"))
    one, other = User("one", ("x", "y"), grants=(reads,)), User("other")
    reordered = User("one", ("y", "x"), grants=(reads._replace(streams=("b", "a")),))
    assert Users([one, other]).digest == Users([other, reordered]).digest
    for change in (
        {"name": "two"},
        {"tokens": ("x",)},
        {"certificate": True},
        {"grants": (Grant(reads.roles, tags=reads.streams),)},
        {"limits": UserLimits(connections=1)},
    ):
        assert Users([replace(one, **change)]).digest != Users([one]).digest


def test_different_users_fail_the_check_only_if_they_last():
    now = 0.0
    reloads = Reloads("n1", {}, lambda: now)

    def fails(**digests):
        reloads.compare_users(digests)
        return [warning.fails_check for warning in reloads.warnings()]

    assert fails(n1=7, unheard=0) == []
    assert fails(n1=7, n2=8) == [False]
    now += ROLLOUT_S
    assert fails(n1=7, n2=8) == [True]
    assert fails(n1=8, n2=8) == []
    assert fails(n1=9, n2=8) == [False]


async def test_a_revocation_that_misses_a_node_is_reported(tmp_path):
    staying, former = (listed(name, [grant("read")]) for name in ("staying", "former"))
    first, second = (write_users(tmp_path / f"{node}.yaml", staying, former) for node in ("n1", "n2"))
    nodes = Nodes(settings_in(tmp_path, 2, auth=AuthSettings(str(tmp_path / "{node}.yaml"))))
    capture = LogCapture()
    try:
        await nodes.start("n1")
        nodes.running["n2"] = await start_node(nodes.settings, "n2", structlog.wrap_logger(None, [capture]))
        n1, n2 = (node.parts.participation.view for node in nodes.running.values())

        def shown(view):
            return {warning["kind"]: warning["fails_check"] for warning in view.describe()["warnings"]}

        write_users(first, staying)
        second.write_text("users: [")
        await until(lambda: (shown(n1), shown(n2)) == ({"users": False}, {"users": False, "reload": True}))
        assert {("users_differ", True), ("reload_failed", True, "users")} <= {*n2.samples()}
        assert any(line["log_level"] == "error" and "users" in line["event"] for line in capture.entries)

        write_users(second, staying)
        await until(lambda: not shown(n1) and not shown(n2))
    finally:
        await nodes.stop()
