"""The due times of a schedule, and the ids of their events. Pure. Times are whole seconds since 1970."""

from bisect import bisect_right
from datetime import UTC, datetime, timezone, tzinfo
from hashlib import blake2b
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from allsource.storage.model.arguments import text
from allsource.storage.model.errors import InvalidRequest

_TIME_BYTES = 6
_SHORTHANDS = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}


class DueTimes:
    """A cron expression in a time zone. Raises `InvalidRequest`."""

    def __init__(self, cron: str, zone: str) -> None:
        from cronsim import CronSim, CronSimError  # only programs with a schedule load it

        self._zone, self._simulate = _zone_of(text("zone", zone)), CronSim
        cron = _SHORTHANDS.get(text("cron", cron).strip().lower(), cron)
        # cronsim adjusts only five fields to daylight saving time, so `after` adds the seconds itself.
        self._minutes = " ".join(cron.split()[-5:])
        try:
            parsed = CronSim(cron, datetime(2000, 1, 1, tzinfo=UTC))
        except (CronSimError, ValueError) as error:
            raise InvalidRequest(
                f"{cron!r} is no cron expression: {str(error).lower()}. Give the minute, the hour, the day"
                " of the month, the month and the day of the week, as in '30 2 * * *', or one of "
                + ", ".join(_SHORTHANDS)
            ) from None
        if next(parsed, None) is None:
            raise InvalidRequest(f"the cron expression {cron!r} matches no date")
        self._seconds = sorted(parsed.seconds)

    def after(self, time_s: int) -> int:
        """The first due time that is later. In a repeated hour, cronsim also yields earlier ones."""
        for minute in self._simulate(self._minutes, datetime.fromtimestamp(time_s - 60, self._zone)):
            for second in self._seconds:
                if (due_s := int(minute.timestamp()) + second) > time_s:
                    return due_s
        raise InvalidRequest(f"the cron expression {self._minutes!r} matches no time in {self._zone}")

    def newest(self, since_s: int, now_s: int) -> int:
        """The newest due time up to `now_s`, or `since_s` if that is later."""
        return since_s + bisect_right(range(since_s, now_s), now_s, key=self.after)

    def local(self, time_s: int) -> datetime:
        """The time with the zone's offset. In a repeated hour, one with a named zone equals no other."""
        moment = datetime.fromtimestamp(time_s, self._zone)
        offset = moment.utcoffset()
        return moment.astimezone(timezone(offset) if offset else UTC)


def _zone_of(name: str) -> tzinfo:
    try:
        return UTC if name == "UTC" else ZoneInfo(name)
    except ZoneInfoNotFoundError, ValueError, OSError:
        raise InvalidRequest(f"there is no time zone {name!r}; give a name like 'Europe/Berlin'") from None


def id_of(name: str, due_s: int) -> bytes:
    """A UUID of version 8: the due time, and a hash of it and the name. Stored events depend on this."""
    time = due_s.to_bytes(_TIME_BYTES)
    raw = bytearray(time + blake2b(time + name.encode(), digest_size=16 - _TIME_BYTES).digest())
    raw[6], raw[8] = 0x80 | raw[6] & 0x0F, 0x80 | raw[8] & 0x3F
    return bytes(raw)


def due_of(name: str, event_id: bytes) -> int | None:
    """The due time of an event, or None if it is not one of this schedule."""
    due_s = int.from_bytes(event_id[:_TIME_BYTES])
    return due_s if event_id == id_of(name, due_s) else None
