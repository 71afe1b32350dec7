"""The users that the cluster stores, and how a command or a node's file changes them (rules 59 and 60).

A *revision* is the time of a change in microseconds. Unlike a stream's version, it keeps growing after a
restore, so a file can always say which revision it was written from.
"""

import zlib
from collections.abc import Iterable
from functools import cached_property
from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta

from allsource.node.users.facts import Fact, UsersText
from allsource.storage.model.errors import Corrupt

USERS_TYPE = "UsersSet"
"""The type of the events in `USERS_STREAM`."""
USERS_PATH = "/v1/cluster/users"
"""The route that returns `StoredUsers`."""
HISTORY_MAX = 4000
"""How many fingerprints of earlier files the cluster keeps. A revision adds two to four."""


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

    def last_change(self, fact: Fact) -> tuple[int, bool]:
        """Its revision, or 0, and whether a command made it."""
        return self.changed.get(_key(fact), (0, False))

    def revisions_of(self, file: UsersText) -> list[int]:
        """The revisions that had this very text, or were made from it."""
        return [revision for revision, fingerprint in self.history if fingerprint == file.text_fingerprint]

    def has_considered(self, file: UsersText) -> bool:
        """Whether replacing the file would lose no edit."""
        return bool(self.revisions_of(file)) or file.facts == self.content.facts or not file.text.strip()

    def is_outdated(self, file: UsersText) -> bool:
        """Whether the cluster has had this very text, and has moved on."""
        revisions = self.revisions_of(file)
        return bool(revisions) and self.revision not in revisions

    def doubtful_in(self, file: UsersText) -> tuple[str, ...]:
        """After a restore, the users for which it matters whether the file is older or newer than this."""
        ours, theirs = self.content.facts.keys(), file.facts.keys()
        if not theirs or file.revision >= self.revision:
            return ()
        if self.is_outdated(file):  # it may have been put back to remove them
            doubtful = [fact for fact in ours - theirs if fact.gives_access]
        else:
            doubtful = [fact for fact in theirs - ours if fact.is_credential]
        return _owners(fact for fact in doubtful if not self.last_change(fact)[1])

    def outdating(self, file: UsersText) -> UsersRecord:
        """The same revision, for which this file is outdated."""
        return msgspec.structs.replace(self, history=[(1, file.text_fingerprint), *self.history])

    def supersedes(self, file: UsersText) -> bool:
        """Whether a node should replace its file, which has no pending change."""
        last_command = max((at for at, by_command in self.changed.values() if by_command), default=0)
        is_current = file.fingerprint == self.content.fingerprint and file.revision >= last_command
        is_known = not file.facts or any(fingerprint == file.fingerprint for _, fingerprint in self.history)
        return is_known and not is_current

    def followed_by(self, content: UsersText, now_us: int, file: UsersText | None = None) -> UsersRecord:
        """The next revision. It results from a node's `file`, or else from a command."""
        revision = max(now_us, self.revision + 1, (file or content).revision + 1)
        before, after = self.content.facts, content.facts
        differing = {fact for fact, _ in before.items() ^ after.items()}
        result = UsersText(content.at(revision), content.users)
        fingerprints = {content.fingerprint, result.text_fingerprint}
        fingerprints |= {file.fingerprint, file.text_fingerprint} if file else set()
        return UsersRecord(
            revision,
            result.text,
            [*self.history, *((revision, each) for each in sorted(fingerprints))][-HISTORY_MAX:],
            self.changed | {_key(fact): (revision, file is None) for fact in sorted(differing)},
        )

    def encode(self) -> bytes:
        """The data of an event."""
        return zlib.compress(msgspec.json.encode(self))

    @classmethod
    def decode(cls, data: bytes) -> UsersRecord:
        """Parse the output of `encode`. Raises `Corrupt`."""
        try:
            return msgspec.json.decode(zlib.decompress(data), type=cls)
        except (zlib.error, msgspec.DecodeError) as error:
            raise Corrupt(f"the stored users are unreadable: {error}") from None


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


def merge(record: UsersRecord, base: Base, replaced: Base, file: UsersText) -> Merged:
    """Apply a node's new file (rule 60). It has `replaced` one file, and is compared with `base`.
    Raises `ConfigFault` if the result is invalid."""
    if file.revision > record.revision:  # a restore or a forced recovery has lost that revision
        return Merged(file, record.revision)
    ours, theirs = record.content.facts, file.facts
    differing = [fact for fact in dict.fromkeys((*ours, *theirs)) if ours.get(fact) != theirs.get(fact)]
    is_outdated = record.is_outdated(file)
    if base.is_restored and (is_outdated or not theirs):
        return Merged(None, record.revision)
    if not theirs and not is_outdated:  # `[]` means nobody
        return Merged(file if ours else None, record.revision)
    if is_outdated:
        revisions = record.revisions_of(file)
        since_base = [each for each in revisions if each > base.position]
        if since_base or file.revision < replaced.content.revision:
            return Merged(None, min(since_base, default=revisions[-1]), _owners(differing))

    # A name that a command has removed can be used again, with a token that the cluster has never had.
    new_users = {
        fact.owner
        for fact in differing
        if fact.field == "tokens" and Fact("name", fact.owner) not in ours
        if not record.last_change(fact)[0] and fact not in base.content.facts
    }
    # Between two files of one revision, every difference is an edit.
    is_edit = file.revision == base.content.revision
    merged, ignored = dict(ours), []
    for fact in differing:
        changed_at, by_command = record.last_change(fact)
        if 0 < changed_at <= file.revision or (fact.owner in new_users and not fact.is_credential):
            pass  # the file knows of the fact's last change
        elif theirs.get(fact) == base.content.facts.get(fact):
            continue
        elif by_command and not (is_edit and (fact in ours or not fact.gives_access)):
            ignored.append(fact)
            continue
        if fact in theirs:
            merged[fact] = theirs[fact]
        else:
            del merged[fact]
    if merged == theirs:  # keep its comments
        content = None if file.at(record.revision) == record.text and record.revisions_of(file) else file
    else:
        content = None if merged == ours else UsersText.of(merged)
    return Merged(content, record.revision, _owners(ignored))


def _owners(facts: Iterable[Fact]) -> tuple[str, ...]:
    return tuple(sorted({fact.owner for fact in facts}))


def _key(fact: Fact) -> str:
    return f"{fact.digest:x}"
