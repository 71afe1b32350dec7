"""What a change of one node's file does to the cluster's users (rules 60 and 63)."""

from itertools import count

import pytest
import yaml

from allsource.node.users.facts import UsersText
from allsource.node.users.local import LocalUsers
from allsource.node.users.record import Base, UsersRecord
from tests.node.users import grant, listed


def user(name, *roles, **more):
    return listed(name, [grant(*roles or ("read",))]) | more


def file(*entries):
    return UsersText(yaml.safe_dump(list(entries), sort_keys=False))


def names(content):
    return sorted(each.name for each in content.users)


A, B, C = map(user, "abc")


class Cluster:
    """Three nodes that began with one file."""

    def __init__(self, first):
        self.record, self._clock = UsersRecord(), count(1_000_000, 1_000_000)
        self.nodes = [LocalUsers(Base(first.text))] * 3
        self.copy(first)

    def copy(self, content, to=(0, 1, 2)):
        for number in to:
            local = LocalUsers.decode(self.nodes[number].knowing(self.record).encode())
            self.nodes[number], self.ignored = local.taking(content, next(self._clock))
            self.record = self.nodes[number].record
        return names(self.record.content)

    def command(self, *entries):
        self.record = self.record.followed_by(file(*entries), next(self._clock))
        return self.record.content

    def edited(self, *entries):
        """A file that was written from the current revision, and edited."""
        return UsersText(file(*entries).at(self.record.revision))

    def restore(self):
        self.nodes = [LocalUsers.restored(self.record)] * 3


def test_a_deployment_can_return_to_an_earlier_file():
    cluster = Cluster(file(A))
    assert cluster.copy(file(A, B)) == ["a", "b"]
    assert cluster.copy(file(A)) == ["a"]
    assert cluster.copy(file(A, B)) == ["a", "b"]


def test_a_copy_that_arrives_late_changes_nothing():
    cluster = Cluster(file(A))
    cluster.copy(file(A, B), to=[0, 1])
    cluster.copy(file(A, C), to=[0, 1])
    assert cluster.copy(file(A, B), to=[2]) == ["a", "c"]


def test_edits_of_two_nodes_files_are_both_kept():
    cluster = Cluster(file(A, B))
    cluster.copy(file(A), to=[0])
    assert cluster.copy(file(A, B, C), to=[1]) == ["a", "c"]


def test_a_node_that_has_missed_a_copy_does_not_hide_a_removal():
    cluster = Cluster(file(A))
    cluster.copy(file(A, B), to=[0, 1])
    assert cluster.copy(file(A, C), to=[2, 0, 1]) == ["a", "c"]


def test_an_old_file_over_a_current_one_changes_nothing():
    cluster = Cluster(file(A, B))
    cluster.copy(file(A, B, user("by-hand")))
    cluster.copy(cluster.command(A, C, user("by-hand")))
    assert cluster.copy(file(A, B)) == ["a", "by-hand", "c"]


def test_an_edit_of_an_old_file_applies_without_undoing_commands():
    cluster = Cluster(file(user("a", "read", "delete"), B))
    cluster.copy(cluster.command(A, C))
    limits = {"connections": 5}
    cluster.copy(file(user("a", "read", "delete", limits=limits), B), to=[0])
    assert cluster.record.content.facts == file(user("a", limits=limits), C).facts
    assert cluster.ignored == ("a", "b", "c")


def test_another_pattern_in_an_old_grant_brings_no_revoked_role_back():
    def alice(*roles, streams):
        return listed("a", [grant(*roles, streams=streams)])

    cluster = Cluster(file(alice("read", "append", streams="a-*")))
    cluster.command(alice("read", streams="a-*"))
    cluster.copy(file(alice("read", "append", streams="a-* b-*")), to=[0])
    rights = cluster.record.content.users.named("a").rights
    assert (rights.append_streams.beginnings, rights.read_streams.beginnings) == (("b-",), ("a-", "b-"))


def test_a_deployment_can_use_a_removed_name_with_a_new_token():
    cluster = Cluster(file(A, B))
    cluster.command(A)
    cluster.copy(file(A))
    renewed = listed("b", [grant("read")], tokens=(2,))
    cluster.copy(file(A, renewed | {"tokens": B["tokens"] + renewed["tokens"]}))
    assert cluster.record.content.facts == file(A, renewed).facts


def test_a_new_node_with_a_later_file_corrects_a_forced_recovery():
    cluster = Cluster(file(A, B))
    survivor = cluster.record
    later = cluster.command(A)
    cluster.record, cluster.nodes[0] = survivor, LocalUsers(Base(later.text))
    assert cluster.copy(later, to=[0]) == ["a"]


def test_a_file_that_knows_of_a_command_can_undo_it():
    cluster = Cluster(file(A, B))
    cluster.command(A, C)
    assert cluster.copy(cluster.edited(A, B), to=[0]) == ["a", "b"]


def test_a_deployment_can_remove_a_user_that_it_took_over_from_a_command():
    cluster = Cluster(file(A))
    cluster.command(A, B)
    cluster.copy(file(A, B))
    assert cluster.copy(file(A)) == ["a"]


def through_a_tool(content, without):
    return file(*[entry for entry in yaml.safe_load(content.text) if entry["name"] != without])


@pytest.mark.parametrize("written_by", ["command", "node"])
def test_a_tool_that_drops_comments_can_remove_a_user_that_a_command_added(written_by):
    cluster = Cluster(file(A))
    current = cluster.command(A, B)
    if written_by == "command":
        cluster.copy(current)
    else:
        cluster.nodes[0] = cluster.nodes[0].having_written(cluster.record)
    assert not cluster.record.has_considered(through_a_tool(current, "b"))
    assert cluster.copy(through_a_tool(current, "b"), to=[0]) == ["a"]
    cluster.command(A, C)
    assert cluster.copy(file(), to=[0]) == []


def test_a_removal_by_a_tool_after_the_backup_outlasts_a_restore():
    cluster = Cluster(file(A))
    current = cluster.command(A, B)
    cluster.restore()
    assert cluster.copy(through_a_tool(current, "b")) == ["a"]


def test_an_old_file_over_one_that_the_node_wrote_changes_nothing():
    cluster = Cluster(file(A, B))
    cluster.copy(file(A))
    cluster.command(A, C)
    cluster.nodes[2] = cluster.nodes[2].having_written(cluster.record)
    assert cluster.copy(file(A, B), to=[2]) == ["a", "c"]


def test_a_new_comment_undoes_no_command():
    cluster = Cluster(file(A))
    dated = cluster.command(user("a", limits={"connections": 50}))
    wanted = cluster.command(user("a", limits={"connections": 1}), B).facts
    for node, earlier in enumerate((file(A), dated)):
        cluster.nodes[node] = cluster.nodes[node].having_written(cluster.record)
        cluster.copy(UsersText(f"# reviewed\n{earlier.text}"), to=[node])
        assert cluster.record.content.facts == wanted


def test_a_restore_doubts_a_file_that_has_a_token_which_the_backup_lacks():
    cluster = Cluster(file(A, C))
    assert cluster.record.doubtful_in(file(A, B)) == ("b",)
    cluster.record = cluster.record.outdating(file(A, B))
    cluster.restore()
    assert cluster.copy(file(A, B)) == ["a", "c"]


@pytest.mark.parametrize(
    "text", ["", "[]", "[{name: a}]", "---\n  - name: a\n", "# first\r\n- name: a\r\n"]
)
def test_a_file_of_any_style_can_name_its_revision(text):
    dated = UsersText(UsersText(text).at(1_800_000_000_000_001))
    assert (dated.revision, dated.facts) == (1_800_000_000_000_001, UsersText(text).facts)


def test_a_deployment_that_puts_its_file_back_changes_nothing():
    cluster = Cluster(file(A))
    cluster.command(A, B)
    cluster.nodes[0] = cluster.nodes[0].having_written(cluster.record)
    assert cluster.copy(file(A), to=[0]) == ["a", "b"]


def test_a_restore_with_an_earlier_file_keeps_the_users_and_names_them():
    cluster = Cluster(file(A))
    cluster.copy(file(A, B), to=[0])
    cluster.command(A, B, C)
    cluster.restore()
    assert cluster.record.doubtful_in(file(A)) == ("b",)
    assert cluster.copy(file(A)) == ["a", "b", "c"]


def test_a_restore_with_an_empty_file_keeps_the_users():
    cluster = Cluster(file(A))
    cluster.restore()
    assert cluster.copy(file()) == ["a"]


def test_a_deployment_can_change_a_quota_that_a_command_has_set():
    def shop(quota):
        return {"namespace": "shop", "prefixes": ["shop-"], "bytes": quota}

    cluster = Cluster(file(shop("1GiB")))
    cluster.command(shop("2GiB"))
    cluster.copy(file(shop("3GiB")))
    assert [each.quota_bytes for each in cluster.record.content.users.namespaces] == [3 << 30]


def test_a_change_that_does_not_fit_leaves_the_users_and_says_why():
    cluster = Cluster(file(A))
    cluster.command(A, {"namespace": "shop", "prefixes": ["shop-"]})
    overlapping = file(A, {"namespace": "other", "prefixes": ["shop-eu-"]})
    effective = cluster.nodes[0].knowing(cluster.record).effective(overlapping)
    assert effective.content.text == cluster.record.text
    assert "overlap" in effective.fault


def test_the_cluster_keeps_the_comments_of_a_file():
    cluster = Cluster(file(A))
    cluster.copy(UsersText(f"# on call\n{file(A).text}"))
    assert "# on call" in cluster.record.text


def test_facts_are_the_whole_content_of_a_file():
    expiring = listed("a", [grant("read", "append", streams="x-* y", tags="x"), grant("ops")], (1, 2))
    expiring["tokens"][1] += " until 2030-01-31T12:00:00Z"
    original = file(
        {"namespace": "shop", "prefixes": ["shop-", "eu-"], "bytes": "1GiB"},
        expiring | {"limits": {"bytes_per_s": "2MiB"}},
        {"name": "b", "certificate": True, "grants": [{"roles": ["read"], "namespace": "shop"}]},
    )
    rebuilt = UsersText.of(original.facts).users
    assert UsersText.of(original.facts).facts == original.facts
    assert [each.rights for each in rebuilt] == [each.rights for each in original.users]


@pytest.mark.parametrize("removed_by", ["command", "file"])
def test_a_restore_with_an_old_file_brings_back_nobody(removed_by):
    cluster = Cluster(file(A, B))
    cluster.command(A) if removed_by == "command" else cluster.copy(file(A), to=[0])
    cluster.command(A, C)
    cluster.restore()
    assert cluster.copy(file(A, B)) == ["a", "c"]


@pytest.mark.parametrize("removed_by", ["command", "file"])
def test_a_restore_keeps_a_later_removal_that_one_file_has(removed_by):
    cluster = Cluster(file(A))
    cluster.copy(file(A, B))
    backup = cluster.record
    newest = cluster.command(A) if removed_by == "command" else UsersText(f"# later\n{file(A).text}")
    cluster.record = backup
    cluster.restore()
    cluster.copy(newest, to=[0])
    assert "b" not in cluster.copy(file(A, B), to=[1, 2])
