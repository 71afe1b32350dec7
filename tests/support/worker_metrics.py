"""The gauges of a worker, with their labels. A test compares them with a scrape."""

_STORE = {"cluster", "store"}
_OF_GROUPS = (
    "members",
    "events_behind",
    "oldest_unhandled_age_seconds",
    "parked_events",
    "retry_age_seconds",
)

WORKER_GAUGES = {
    "allsource_worker_info": _STORE,
    "allsource_timers_late_seconds": _STORE,
    "allsource_retention_suspended": _STORE,
    **{f"allsource_group_{name}": {*_STORE, "group"} for name in _OF_GROUPS},
    **{f"allsource_outbox_{name}": {"outbox"} for name in ("rows", "held_rows", "oldest_age_seconds")},
}
SCHEDULE_GAUGES = {
    f"allsource_schedule_{name}": {"schedule"} for name in ("next_due_timestamp_seconds", "ahead")
}
