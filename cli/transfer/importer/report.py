"""Tells the user what `import` has done."""

from __future__ import annotations

from allsource.cli.output import note, say
from allsource.cli.transfer.importer.storing import Storing
from allsource.cli.transfer.inputs.events import EventReader
from allsource.cli.transfer.stream_state.timers import InputTimers
from allsource.storage.model.printable import pluralize


class ImportReport:
    """Adds up the counts of an import. `storings` is the import's own list, which grows by one `Storing`
    for each export."""

    def __init__(
        self, storings: list[Storing], reader: EventReader, *, undelete: bool, new_events: bool
    ) -> None:
        self._new_events = new_events
        self._storings, self._reader, self._undelete = storings, reader, undelete
        self.timers: list[InputTimers] = []
        self.skipped_timers = 0
        self.passed = 0
        """How many events were not checked, because they were imported earlier."""

    @property
    def handled(self) -> int:
        """How many events of the input are stored or skipped."""
        # `known` events were stored already, and `repeated` ones occur twice in the input.
        counts = (
            each.new + each.known + each.undeleted_count + each.deleted.skipped for each in self._storings
        )
        return sum(counts) + self.passed + self._reader.repeated

    def summary(self) -> str:
        """What was done."""
        storings = self._storings
        words = [f"{pluralize(sum(storing.new for storing in storings), 'event')} imported"]
        if undeleted := sum(storing.undeleted_count for storing in storings):
            words.append(f"{undeleted:,} undeleted")
        if known := self.passed + sum(storing.known for storing in storings):
            words.append(f"{pluralize(known, 'was', 'were')} there already")
        if deleted := sum(storing.deleted.skipped for storing in storings):
            words.append(f"{deleted:,} skipped because the store has deleted {_them(deleted)}")
        if self._reader.repeated:
            words.append(f"{self._reader.repeated:,} were repeated in the input")
        if streams := len({stream for storing in storings for stream in storing.removed_from}):
            words.append(f"deletions applied to {pluralize(streams, 'stream')}")
        for count, what in (
            (sum(timers.set_count for timers in self.timers), "set"),
            (sum(timers.known for timers in self.timers), "set earlier"),
            (sum(timers.skipped for timers in self.timers), "skipped in streams that are deleted forever"),
            (
                sum(timers.outdated for timers in self.timers),
                "skipped because the store has a later state",
            ),
            (self.skipped_timers, "skipped"),
            (sum(timers.ended for timers in self.timers), "ended"),
        ):
            if count:
                words.append(f"{pluralize(count, 'timer')} {what}")
        return ", ".join(words)

    def print_differences(self) -> None:
        """Say which events have other versions or other content than in the input."""
        for storing in self._storings:
            for stream, runs in storing.undeleted.items():
                for original, version, count in runs:
                    # `original` is the first version in the input, or 0 if the input has no versions.
                    what = _versions(original, count) if original else pluralize(count, "event")
                    say(f"{stream}: {what} undeleted as {_versions(version, count)}")
        if labelled := sum(storing.undeleted_with_labels for storing in self._storings):
            warn(
                f"{pluralize(labelled, 'undeleted event has', 'undeleted events have')} labels. An erasure"
                " by label does not find deleted events, so repeat any that followed the deletion"
            )
        if renumbered := sum(writer.renumbered for writer in self._storings):
            note(f"allsource: {pluralize(renumbered, 'event')} got another version than in the input")
        for storing in self._storings:
            for warning in storing.removing.warnings():
                warn(warning)
        self._warn_of_ids()
        self._warn_of_overlap()
        if edited := [place for each in self._storings for place in each.edited | each.deleted.edited]:
            warn(
                f"{min(edited)}: the store has this event's id with other content, and keeps that"
                f" ({pluralize(len(edited), 'such event')}). To store an edited event, give it a new id"
            )
        if places := [place for storing in self._storings for place in storing.other_schema]:
            warn(
                f"{min(places)}: the store has this event with another schema version or none, and keeps"
                f" that ({pluralize(len(places), 'such event')}). A stored event cannot change: to correct"
                " the versions, import into another store"
            )

    def _warn_of_overlap(self) -> None:
        """Warn if rows were added to streams that have rows of another input, and no id could show whether
        the inputs overlap."""
        for storing in () if self._new_events else self._storings:
            # `joined` counts the rows that were added to such streams.
            if storing.joined_without_id:
                count, why = storing.joined_without_id, "without an id"
            elif storing.joined and not (storing.known or storing.undeleted or storing.deleted.skipped):
                count, why = storing.joined, "whose ids were all new"
            else:
                continue
            warn(
                f"{pluralize(count, 'row')} {why} joined streams that have rows of another input. If the"
                " inputs overlap, the common rows are now stored twice: overlapping inputs need the same"
                " --id, with values that are written the same way. If they do not overlap, --new-events"
                " silences this warning, and some checks for rows that resemble stored ones"
            )

    def _warn_of_ids(self) -> None:
        """Warn if ids that were to be kept (rule 137) will expire."""
        if count := sum(storing.not_kept for storing in self._storings):
            warn(
                f"an id occurs twice in a partition, so the store cannot keep the ids of"
                f" {pluralize(count, 'event')}. After their deletion, another import may store them again"
            )
        # `--keep-ids` affects only the events that this import has stored itself.
        if any(each.keep_ids and (self.passed or each.known or not each.new) for each in self._storings):
            warn(
                "if an earlier import has stored some of these events without --keep-ids, their ids expire"
            )

    def missing(self) -> str:
        """The error if the cluster has deleted events that the input does not delete; else empty."""
        streams = sorted({stream for storing in self._storings for stream in storing.deleted.missing})
        if not streams:
            return ""
        others = f" and {pluralize(len(streams) - 1, 'other stream')}" if len(streams) > 1 else ""
        remedy = "Pass --undelete to bring them back with new versions, or"
        if self._undelete:
            remedy = "A stream that is deleted forever takes no events: pass"
        return (
            f"the store has deleted events of the input, in stream {streams[0]!r}{others}. {remedy}"
            " --skip-deleted to accept that"
        )


def warn(warning: str) -> None:
    """Print a warning on standard error."""
    note(f"allsource: {warning}")


def _them(count: int) -> str:
    return "it" if count == 1 else "them"


def _versions(first: int, count: int) -> str:
    return f"version {first}" if count == 1 else f"versions {first}-{first + count - 1}"
