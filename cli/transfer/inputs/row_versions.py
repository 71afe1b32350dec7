"""Finds the schema version of each object that `import` reads. Pure."""

from collections.abc import Callable

from allsource.cli.event_text.event_fields import Fields
from allsource.cli.event_text.records import Place
from allsource.cli.event_text.schema_versions import KEY, given_version, with_version
from allsource.cli.transfer.inputs.foreign import value_at
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import NewEvent

_VERSION_KEYS = frozenset((KEY, "metadata", f"metadata.{KEY}"))
"""The keys under which an object can have a version without an option."""
_AS_DATA = (
    "the field {path!r} is stored as data, so the event has no schema version. To give new events"
    " that version, pass --schema-version {path}"
)


class RowVersions:
    """Applies `--schema-version` to one input. `field` is the path that has an object's version, and
    `default` is the version of the objects that have none."""

    def __init__(self, field: str | None, default: int | None, warn: Callable[[str], object]) -> None:
        self.field = field
        self._default = default
        self._warn = warn
        self._has_warned = self._has_read = self._has_field = False

    @property
    def problem(self) -> str:
        """A message if no object so far has had `field`, which may be misspelled; otherwise empty."""
        if self.field is None or self._has_field or not self._has_read:
            return ""
        return f"no event has the field {self.field!r} of --schema-version"

    def applied(
        self, event: NewEvent, given: Fields, place: Place, *, is_wrapped: bool = False
    ) -> NewEvent:
        """The event with the schema version from `given`, the fields of its object. With `is_wrapped`, that
        whole object is the event's data. Raises `InvalidRequest`."""
        self._has_read = True
        if self.field is None and self._default is None and _VERSION_KEYS.isdisjoint(given):
            return event
        # By path, the versions that the object states. `given_version` parses the field `KEY`, which is
        # "schema_version".
        found = self._in_data(given, place) if is_wrapped else {KEY: given_version(given)}
        if self.field is not None and (raw := value_at(given, self.field)):
            self._has_field = True
            found[self.field] = given_version({KEY: raw})
        versions = {version: path for path, version in found.items() if version is not None}
        if len(versions) > 1:
            both = " and ".join(f"{version} in {path!r}" for version, path in versions.items())
            raise InvalidRequest(f"the event has the schema version {both}: correct or remove one of them")
        return with_version(event, next(iter(versions), None), self._default)

    def _in_data(self, given: Fields, place: Place) -> dict[str, int | None]:
        """By path, the versions at the usual keys of an object that is stored whole as data. Without
        `--schema-version`, they only cause a warning."""
        found: dict[str, int | None] = {}
        for path in (KEY, f"metadata.{KEY}"):
            try:
                raw = value_at(given, path) if path != self.field else b""
            except InvalidRequest:  # a duplicate key, which is valid in an event's data
                continue
            if raw and self.field is None and self._default is None:
                self._warn_once(f"{place}: {_AS_DATA.format(path=path)}")
            elif raw:
                try:
                    found[path] = given_version({KEY: raw})
                except InvalidRequest as error:
                    self._warn_once(f"{place}: {path!r} is stored only as data, because {error.message}")
        return found

    def _warn_once(self, message: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            self._warn(message)
