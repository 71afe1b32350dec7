"""What one node keeps of the cluster's users, and which users it therefore accepts."""

from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from allsource.config.document import ConfigFault
from allsource.node.users.facts import UsersText
from allsource.node.users.record import Base, Merged, UsersRecord, merge

USERS_KEY = "users"
"""The key of `LocalUsers` in a store's metadata."""


class Effective(NamedTuple):
    """A node's record, with the change of its file that the cluster has not considered yet."""

    content: UsersText
    is_pending: bool = False
    """Whether there is such a change."""
    fault: str = ""
    """Why that change cannot be merged, so that `content` lacks it."""


class LocalUsers(msgspec.Struct, frozen=True):
    """The durable state of one node. Its methods parse, so call them outside the event loop."""

    seen: Base
    """The file as somebody else has last written it."""
    record: UsersRecord = UsersRecord()
    """The newest revision that the node knows. It is 0 until the cluster stores its users."""
    written: Base | None = None
    """The file as the node itself has written it since."""

    @classmethod
    def restored(cls, record: UsersRecord) -> LocalUsers:
        """The state of a restored node (rule 63)."""
        return cls(Base(record.text, record.revision, is_restored=True), record)

    def knowing(self, record: UsersRecord) -> LocalUsers:
        """With this record, unless a newer one is known."""
        return replace(self, record=record) if record.revision > self.record.revision else self

    def effective(self, file: UsersText) -> Effective:
        """The users that the node accepts. A change of its file applies here at once, even without a
        majority."""
        if not self.record.revision:
            return Effective(file)
        try:
            merged = self.merged(file)
        except ConfigFault as fault:
            return Effective(self.record.content, fault=f"merged with {fault}")
        return Effective((merged and merged.content) or self.record.content, is_pending=merged is not None)

    def merged(self, file: UsersText) -> Merged | None:
        """The effect of the file on the record, or None if it has not changed. Raises `ConfigFault`."""
        base = self.seen
        if self.written is not None and file.revision >= self.written.position:
            base = self.written
        replaced = self.written or base
        if file.text == replaced.text and not base.is_restored and file.revision <= self.record.revision:
            return None
        if file.text == base.text != replaced.text:  # the deployment has put its file back
            return Merged(None, base.position)
        return merge(self.record, base, replaced, file)

    def taking(self, file: UsersText, now_us: int) -> tuple[LocalUsers, tuple[str, ...]]:
        """The state after the cluster has considered the file, and `Merged.ignored`. Keep that state only
        when its record is stored. Raises `ConfigFault`."""
        merged = self.merged(file) if self.record.revision else Merged(file, 0)
        if merged is None:
            return self, ()
        if merged.content is None:
            return LocalUsers(Base(file.text, merged.position), self.record), merged.ignored
        record = self.record.followed_by(merged.content, now_us, file)
        return LocalUsers(Base(file.text, record.revision), record), merged.ignored

    def having_written(self, record: UsersRecord) -> LocalUsers:
        """The state after the node has replaced its file with this record's text."""
        return replace(self, written=Base(record.text, record.revision))

    def encode(self) -> bytes:
        """The value of `USERS_KEY`."""
        return msgspec.json.encode(self)

    @classmethod
    def decode(cls, data: bytes | None) -> LocalUsers | None:
        """Parse the value of `USERS_KEY`, if it is set."""
        return msgspec.json.decode(data, type=cls) if data else None
