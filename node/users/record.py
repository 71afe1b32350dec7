"""The users that the cluster stores, and how a command or a node's file changes them (rules 59 and 60).

A *revision* is the time of a change in microseconds. Unlike a stream's version, it keeps growing after a
restore, so a file can always say which revision it was written from.
"""

import zlib
from functools import cached_property
from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta

from allsource.node.users.facts import Fact, UsersText

USERS_TYPE = "UsersSet"
"""The type of the events in `USERS_STREAM`."""
USERS_PATH = "/v1/cluster/users"
"""The route that returns `StoredUsers`."""
HISTORY_MAX = 2000
"""How many earlier files the cluster recognizes as old."""


class UsersRecord(msgspec.Struct, frozen=True, dict=True):
    """One revision of the cluster's users and namespaces."""

    revision: Annotated[int, Meta(description="The time of the change, in microseconds since 1970.")] = 0
    text: Annotated[str, Meta(description="The content, as a users file.")] = ""
    history: Annotated[
        list[tuple[int, int]], Meta(description="Recent revisions, with the fingerprints of their files.")
    ] = []
    changed: Annotated[
        dict[str, tuple[int, bool]],
        Meta(description="By the digest of a fact: its last change, and whether a command made that."),
    ] = {}

    @cached_property
    def content(self) -> UsersText:
        """The parsed text."""
        return UsersText(self.text)

    def revisions_of(self, file: UsersText) -> list[int]:
        """The revisions that had this content, or were made from it."""
        return [revision for revision, fingerprint in self.history if fingerprint == file.fingerprint]

    def has_considered(self, file: UsersText) -> bool:
        """Whether replacing the file would lose no edit."""
        return bool(self.revisions_of(file)) or not (file.facts or file.revision)

    def supersedes(self, file: UsersText) -> bool:
        """Whether the file is outdated, and has no edit that the cluster lacks."""
        last_command = max((at for at, by_command in self.changed.values() if by_command), default=0)
        is_current = file.fingerprint == self.content.fingerprint and file.revision >= last_command
        return not is_current and self.has_considered(file)

    def followed_by(self, content: UsersText, now_us: int, file: UsersText | None = None) -> UsersRecord:
        """The next revision. It results from a node's `file`, or else from a command."""
        revision = max(now_us, self.revision + 1, (file or content).revision + 1)
        before, after = self.content.facts, content.facts
        differing = {fact for fact, _ in before.items() ^ after.items()}
        fingerprints = dict.fromkeys((content.fingerprint, (file or content).fingerprint))
        return UsersRecord(
            revision,
            content.at(revision),
            [*self.history, *((revision, each) for each in fingerprints)][-HISTORY_MAX:],
            self.changed | {_key(fact): (revision, file is None) for fact in sorted(differing)},
        )

    def encode(self) -> bytes:
        """The data of an event."""
        return zlib.compress(msgspec.json.encode(self))

    @classmethod
    def decode(cls, data: bytes) -> UsersRecord:
        """Parse the output of `encode`."""
        return msgspec.json.decode(zlib.decompress(data), type=cls)


class StoredUsers(msgspec.Struct):
    """The users and namespaces, as one node knows them."""

    cluster_id: str
    record: Annotated[UsersRecord, Meta(description="Its revision is 0 if none are stored yet.")]
    files_decide: Annotated[
        str, Meta(description="If not empty, why each node must get a change through its own file.")
    ] = ""
    in_force: Annotated[
        bool, Meta(description="Whether so many nodes have it that none can keep earlier users.")
    ] = False


class Base(msgspec.Struct, frozen=True, dict=True):
    """An earlier state of a node's file, which the cluster has considered."""

    text: str
    position: int = 0
    """The revision at which it did."""
    is_restored: bool = False
    """The node has never seen this file: it is the content of a backup."""

    @cached_property
    def content(self) -> UsersText:
        """The parsed text."""
        return UsersText(self.text)


class Merged(NamedTuple):
    """The effect of a changed file."""

    content: UsersText | None
    """The cluster's next users, or None if they stay as they are."""
    position: int
    """The file's `Base.position`, unless it makes a new revision."""
    ignored: tuple[str, ...] = ()
    """The users and namespaces of which the file has an outdated state."""


def merge(record: UsersRecord, base: Base, file: UsersText) -> Merged:
    """Apply the change from `base` to `file` (rule 60). Raises `ConfigFault` if the result is invalid."""
    revisions = record.revisions_of(file)
    since_base = [each for each in revisions if each > base.position and each >= file.revision]
    is_outdated = bool(revisions) and record.revision not in revisions
    if is_outdated and not base.is_restored and (since_base or file.revision < base.content.revision):
        return Merged(None, min(since_base, default=revisions[-1]))

    ours, theirs = record.content.facts, file.facts
    merged, ignored = dict(ours), set()
    for fact in dict.fromkeys((*ours, *theirs)):
        if (wanted := theirs.get(fact)) == ours.get(fact):
            continue
        changed_at, by_command = record.changed.get(_key(fact), (0, False))
        is_gain = fact.gives_access and fact not in ours
        if not 0 < changed_at <= file.revision:  # the file was written before that change, or without it
            if wanted == base.content.facts.get(fact):
                continue
            if (by_command and (is_gain or changed_at <= base.content.revision)) or (
                base.is_restored and is_outdated and is_gain
            ):
                ignored.add(fact.owner)
                continue
        if wanted is None:
            del merged[fact]
        else:
            merged[fact] = wanted
    if merged == theirs:  # keep its comments
        content = None if file.at(record.revision) == record.text else file
    else:
        content = None if merged == ours else UsersText.of(merged)
    return Merged(content, record.revision, tuple(sorted(ignored)))


def _key(fact: Fact) -> str:
    return f"{fact.digest:x}"
