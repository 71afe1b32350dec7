"""What an import has done with the events of one export, or with its rows. `report` prints it."""

from dataclasses import dataclass, field
from typing import NamedTuple

from allsource.cli.event_text.records import Place
from allsource.cli.event_text.schema_versions import version_in
from allsource.cli.transfer.export_format.lines import Stored
from allsource.cli.transfer.inputs.events import content_digest
from allsource.client import Event
from allsource.storage.model.events import BINARY


class Undeleted(NamedTuple):
    """Consecutive events that `--undelete` has appended to one stream, from `version` on."""

    original: int
    """The first one's version in the input; 0 if the input has no versions."""
    version: int
    events: int


@dataclass
class Counts:
    """Each event is `new`, `known` to the cluster already, `skipped` as deleted, or `undeleted`."""

    new: int = 0
    known: int = 0
    skipped: int = 0
    undeleted: dict[str, list[Undeleted]] = field(default_factory=dict)
    undeleted_with_labels: int = 0
    renumbered: int = 0
    """The new events that got another version than in the input."""
    ids_not_kept: int = 0
    """The ids that were to be kept (rule 137), but could not be indexed."""
    edited: set[Place] = field(default_factory=set)
    """The lines of known events whose stored type, data, metadata or labels differ."""
    other_schema: set[Place] = field(default_factory=set)
    """The lines of known events that differ only in their schema version."""

    @property
    def undeleted_count(self) -> int:
        return sum(run.events for runs in self.undeleted.values() for run in runs)

    @property
    def stored(self) -> int:
        """How many of the events the cluster has now."""
        return self.new + self.known + self.undeleted_count

    def add_undeleted(self, incoming: Stored, version: int) -> None:
        self.undeleted_with_labels += bool(incoming.labels)
        if runs := self.undeleted.setdefault(incoming.stream, []):
            last = runs[-1]
            next_original = last.original + last.events if last.original else 0
            if incoming.version == next_original and version == last.version + last.events:
                runs[-1] = Undeleted(last.original, last.version, last.events + 1)
                return
        runs.append(Undeleted(incoming.version, version, 1))

    def note_edits(self, incoming: Stored, event: Event) -> None:
        """Note if a stored event differs from its line. Erased events are not compared."""
        new = incoming.event
        if event.erased or (not new.data and new.encoding != BINARY):  # empty JSON: an erased line
            return
        given = (new.type, new.data, new.metadata, incoming.labels)
        if given == (event.type, event.data, event.metadata, event.labels):
            return
        if content_digest(new, incoming.labels) != content_digest(event, event.labels):
            self.edited.add(incoming.place)
        elif version_in(new.metadata) != version_in(event.metadata):
            self.other_schema.add(incoming.place)
