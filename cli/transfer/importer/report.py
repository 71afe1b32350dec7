"""Tells the user what `import` has done."""

from collections.abc import Callable

from allsource.cli.output import note, say
from allsource.cli.transfer.importer.counts import Counts
from allsource.cli.transfer.importer.options import Options
from allsource.cli.transfer.importer.storing import Storing
from allsource.cli.transfer.inputs.events import EventReader
from allsource.cli.transfer.stream_state.timers import InputTimers
from allsource.storage.model.printable import pluralize


class ImportReport:
    """Adds up the counts of an import. `storings` is the import's list, which grows with each export."""

    def __init__(self, storings: list[Storing], reader: EventReader, options: Options) -> None:
        self._storings, self._reader, self._options = storings, reader, options
        self.timers: list[InputTimers] = []
        self.skipped_timers = 0
        self.before_mark = 0
        """How many events were not checked, because the export's mark shows that they are imported."""

    @property
    def _counts(self) -> list[Counts]:
        return [storing.counts for storing in self._storings]

    @property
    def handled(self) -> int:
        """How many events of the input are stored, skipped, or repetitions of earlier rows."""
        checked = sum(each.stored + each.skipped for each in self._counts)
        return checked + self.before_mark + self._reader.repeated

    def summary(self) -> str:
        words = [f"{pluralize(sum(each.new for each in self._counts), 'event')} imported"]
        if undeleted := sum(each.undeleted_count for each in self._counts):
            words.append(f"{undeleted:,} undeleted")
        if known := self.before_mark + sum(each.known for each in self._counts):
            words.append(f"{pluralize(known, 'was', 'were')} there already")
        if deleted := sum(each.skipped for each in self._counts):
            words.append(f"{deleted:,} skipped because the store has deleted {_them(deleted)}")
        if self._reader.repeated:
            words.append(f"{self._reader.repeated:,} were repeated in the input")
        if streams := len({stream for storing in self._storings for stream in storing.removed_from}):
            words.append(f"deletions applied to {pluralize(streams, 'stream')}")
        for count, what in (
            (sum(timers.set_count for timers in self.timers), "set"),
            (sum(timers.known for timers in self.timers), "set earlier"),
            (sum(timers.skipped for timers in self.timers), "skipped in streams that are deleted forever"),
            (sum(timers.outdated for timers in self.timers), "skipped because the store has a later state"),
            (self.skipped_timers, "skipped"),
            (sum(timers.ended for timers in self.timers), "ended"),
        ):
            if count:
                words.append(f"{pluralize(count, 'timer')} {what}")
        return ", ".join(words)

    def print_differences(
        self, list_versions: Callable[[str], None] = say, erasures: str = "any that followed the deletion"
    ) -> None:
        """Say which events have other versions or other content than in the input. `list_versions`
        receives a line for each range of undeleted events. `erasures` are those by label to repeat."""
        for storing in self._storings:
            for stream, runs in storing.counts.undeleted.items():
                for original, version, count in runs:
                    # `original` is the first version in the input, or 0 if the input has no versions.
                    what = _versions(original, count) if original else pluralize(count, "event")
                    list_versions(f"{stream}: {what} undeleted as {_versions(version, count)}")
        if labelled := sum(each.undeleted_with_labels for each in self._counts):
            warn(
                f"{pluralize(labelled, 'undeleted event has', 'undeleted events have')} labels. An erasure"
                f" by label does not find deleted events, so repeat {erasures}"
            )
        if renumbered := sum(each.renumbered for each in self._counts):
            note(f"allsource: {pluralize(renumbered, 'event')} got another version than in the input")
        for storing in self._storings:
            for warning in storing.removing.warnings():
                warn(warning)
        self._warn_of_ids()
        if edited := [place for each in self._counts for place in each.edited]:
            warn(
                f"{min(edited)}: the store has this event's id with other content, and keeps that"
                f" ({pluralize(len(edited), 'such event')}). To store an edited event, give it a new id"
            )
        if places := [place for each in self._counts for place in each.other_schema]:
            warn(
                f"{min(places)}: the store has this event with another schema version or none, and keeps"
                f" that ({pluralize(len(places), 'such event')}). A stored event cannot change: to correct"
                " the versions, import into another store"
            )

    def _warn_of_ids(self) -> None:
        """Warn if ids that were to be kept (rule 137) will expire."""
        if count := sum(each.ids_not_kept for each in self._counts):
            warn(
                f"an id occurs twice in a partition, so the store cannot keep the ids of"
                f" {pluralize(count, 'event')}. After their deletion, another import may store them again"
            )
        # `--keep-ids` affects only the events that this import has stored itself.
        may_be_rerun = any(self.before_mark or each.known or not each.new for each in self._counts)
        if self._options.keep_ids and may_be_rerun:
            warn(
                "if an earlier import has stored some of these events without --keep-ids, their ids expire"
            )

    def missing(self) -> str:
        """The error if the cluster has deleted events that the input does not delete; else empty."""
        streams = sorted({stream for storing in self._storings for stream in storing.deleted.incomplete})
        if not streams:
            return ""
        others = f" and {pluralize(len(streams) - 1, 'other stream')}" if len(streams) > 1 else ""
        remedy = "Pass --undelete to bring them back with new versions, or"
        if self._options.undelete:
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
