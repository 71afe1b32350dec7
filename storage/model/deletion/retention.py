"""Retention policies, their JSON form, and the event that stores them.

The newest event of `POLICY_STREAM` holds all policies of a store. That stream hashes to an ordinary
partition, so checkpoints and backups carry it like any other. If several prefixes match a stream, only the
policy with the longest prefix applies. No policy applies to a stream whose name begins with `$`.

A restore appends the policies again, with the metadata `SUSPENDED`. They then delete nothing, no timer
fires, and every change keeps that metadata, until an event with the metadata `RESUMED` follows (rule 132).

`retention_plan` turns the policies into truncations.
"""

import re
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, fields
from datetime import timedelta
from decimal import Decimal
from typing import Any, NamedTuple

import msgspec

from allsource.storage.model.arguments import NUMBER_MAX, describe_value, flag, whole_number
from allsource.storage.model.chunks import PLAIN, Chunk, pack_chunks, unpack_chunk
from allsource.storage.model.errors import Corrupt, InvalidRequest, WrongExpectedVersion
from allsource.storage.model.events import JSON, Event
from allsource.storage.model.partition import POLICY_STREAM, SYSTEM_PREFIX, check_beginning
from allsource.storage.model.stream_names.prefixes import wildcard_refused

POLICIES_SET = "$RetentionSet"
"""The type of the events in `POLICY_STREAM`. Their data is the JSON form."""
SUSPENDED, RESUMED = b'{"suspended":true}', b'{"suspended":false}'
"""The metadata of such an event, if it has any."""
SUSPENSION = "a restore has suspended retention and timers until `allsource retention resume`"
SUSPENSION_IN_PYTHON = f"{SUSPENSION}, or a call of `resume_retention()`"
POLICIES_MAX = 256
DOCUMENT_BYTES_MAX = 256 << 10

_AGES = {"ms": 10**3, "s": 10**6, "m": 60 * 10**6, "h": 3600 * 10**6, "d": 86_400 * 10**6}
_SIZES = {
    "B": 1,
    **{f"{letter}B": 1000**power for power, letter in enumerate("KMGT", 1)},
    **{f"{letter}iB": 1024**power for power, letter in enumerate("KMGT", 1)},
}
_AMOUNT = re.compile(r"([0-9]{1,19}(?:\.[0-9]{1,6})?) ?([A-Za-z]+)")


@dataclass(frozen=True)
class RetentionPolicy:
    """Limits on the streams whose names begin with `prefix`. An event is deleted when it exceeds any of
    them. Raises `InvalidRequest`."""

    prefix: str
    max_age: str | timedelta | None = None
    """How long an event stays, such as `"30d"`. A `timedelta` is converted to that form."""
    max_count: int | None = None
    """How many of its newest events each stream keeps."""
    max_bytes: int | str | None = None
    """The uncompressed size of all the streams together, such as `"10GiB"`. The oldest events go first."""
    wait_for_groups: bool = True
    """Whether an event stays until the consumer groups that follow its stream have handled it."""

    def __post_init__(self) -> None:
        check_beginning(self.prefix, "prefix")
        if self.prefix.startswith(SYSTEM_PREFIX):
            raise InvalidRequest(f"prefix {self.prefix!r}: retention does not apply to system streams")
        if isinstance(self.max_age, timedelta):
            object.__setattr__(self, "max_age", _written_age(self.max_age))
        if self.max_count is not None:
            whole_number("max_count", self.max_count)
        flag("wait_for_groups", self.wait_for_groups)
        if not any((self.age_us, self.size, self.max_count)):
            raise InvalidRequest(f"the policy for {self.prefix!r} needs max_age, max_count or max_bytes")

    @property
    def age_us(self) -> int:
        """`max_age` in microseconds, or 0."""
        return 0 if self.max_age is None else _amount("max_age", self.max_age, _AGES, "30d")

    @property
    def size(self) -> int:
        """`max_bytes` in bytes, or 0."""
        if isinstance(self.max_bytes, str):
            return _amount("max_bytes", self.max_bytes, _SIZES, "10GiB")
        return 0 if self.max_bytes is None else whole_number("max_bytes", self.max_bytes)

    def as_json(self) -> dict[str, Any]:
        """The policy's JSON object, without the fields that have their defaults."""
        values = ((field, getattr(self, field.name)) for field in fields(self))
        return {field.name: value for field, value in values if value is not field.default}

    def describe(self) -> str:
        """The policy as one line of text."""
        return ", ".join(f"{name} {value!r}" for name, value in self.as_json().items())


Policies = tuple[RetentionPolicy, ...]
PolicyArguments = Iterable[RetentionPolicy | Mapping[str, Any]]
"""What `set_retention` accepts: policies, or their JSON objects."""

_FIELDS = tuple(field.name for field in fields(RetentionPolicy))


def _amount(name: str, value: object, units: Mapping[str, int], example: str) -> int:
    match = _AMOUNT.fullmatch(value) if isinstance(value, str) else None
    amount = int(Decimal(match[1]) * units.get(match[2], 0)) if match else 0
    if not 0 < amount <= NUMBER_MAX:
        raise InvalidRequest(
            f'{name} must be a positive number with a unit ({", ".join(units)}), such as "{example}",'
            f" not {describe_value(value)}"
        )
    return amount


def _written_age(age: timedelta) -> str:
    """An age as text such as `30d`: rounded up to milliseconds, in the largest unit that divides it."""
    us = -(-age // timedelta(milliseconds=1)) * 1000
    unit = next(unit for unit in reversed(_AGES) if us % _AGES[unit] == 0)
    return f"{us // _AGES[unit]}{unit}"


def policies_of(given: object) -> Policies:
    """Validate a list of policies or of their JSON objects. Raises `InvalidRequest`."""
    if isinstance(given, str | bytes | Mapping) or not isinstance(given, Iterable):
        raise InvalidRequest(f"policies must be a list of policies, not {describe_value(given)}")
    by_prefix: dict[str, RetentionPolicy] = {}
    for number, argument in enumerate(given):
        if number == POLICIES_MAX:
            raise InvalidRequest(f"there can be at most {POLICIES_MAX} retention policies")
        try:
            policy = argument if isinstance(argument, RetentionPolicy) else _policy_of(argument)
        except InvalidRequest as error:
            raise InvalidRequest(f"policies[{number}]: {error.message}") from None
        if policy.prefix in by_prefix:
            raise InvalidRequest(f"two policies have the prefix {policy.prefix!r}; combine them")
        by_prefix[policy.prefix] = policy
    return tuple(by_prefix.values())


def _policy_of(given: object) -> RetentionPolicy:
    if not isinstance(given, Mapping):
        raise InvalidRequest(f"a policy must be an object, not {describe_value(given)}")
    for name in given:
        if name not in _FIELDS:
            raise InvalidRequest(f"unknown field {describe_value(name)}; a policy has {', '.join(_FIELDS)}")
    if "prefix" not in given:
        raise InvalidRequest('prefix is missing; use "" for all streams')
    return RetentionPolicy(**given)


def encode_policies(policies: Policies) -> bytes:
    """The JSON form: `{"policies": [...]}`."""
    return msgspec.json.encode({"policies": [policy.as_json() for policy in policies]})


def decode_policies(document: bytes) -> Policies:
    """Parse the JSON form strictly. Raises `InvalidRequest`."""
    try:
        decoded = msgspec.json.decode(document)
    except (ValueError, RecursionError) as error:
        raise InvalidRequest(f"the policies are not valid JSON: {error}") from None
    if not isinstance(decoded, dict) or list(decoded) != ["policies"]:
        raise InvalidRequest('expected an object with one field, such as {"policies": []}')
    return policies_of(decoded["policies"])


def policy_for(policies: Policies, stream: str) -> RetentionPolicy | None:
    """The policy that applies to a stream: the one with the longest matching prefix."""
    if stream.startswith(SYSTEM_PREFIX):
        return None
    longest: RetentionPolicy | None = None
    for policy in policies:  # it runs for every stream in every round, and `max` is slower
        if stream.startswith(policy.prefix) and (
            longest is None or len(policy.prefix) > len(longest.prefix)
        ):
            longest = policy
    return longest


def policy_scope(policies: Policies, policy: RetentionPolicy) -> object:
    """All that decides what one of the policies deletes: itself, and the longer prefixes that it lacks."""
    return policy, {other.prefix for other in policies if other.prefix.startswith(policy.prefix)}


def changed_prefixes(old: Policies, new: Policies) -> list[str]:
    """The prefixes under which a change can delete events: those whose policy is added, changed or removed.
    Removing the policy for `log-a` also affects one for `log-` whose `max_bytes` now counts more streams.
    """
    changed = {policy.prefix for policy in set(old) ^ set(new)}
    successors = (policy_for(new, prefix) for prefix in changed)
    return sorted(changed | {policy.prefix for policy in successors if policy and policy.size})


def scope_warnings(policies: Policies, prefixes: Iterable[str]) -> list[str]:
    """A warning if the policy with the empty prefix applies to one of these prefixes; otherwise none."""
    if not any((policy := policy_for(policies, prefix)) and not policy.prefix for prefix in prefixes):
        return []
    others = ", except those under another policy's prefix" if len(policies) > 1 else ""
    return [f"the policy with the empty prefix covers every stream{others}"]


# -- the stored event


class StoredPolicies(NamedTuple):
    """The content of an event of `POLICY_STREAM`. The defaults describe a store without one."""

    policies: Policies = ()
    version: int = 0
    suspended: bool = False

    @classmethod
    def of(cls, event: Event) -> StoredPolicies:
        """Decode the event. Raises `InvalidRequest`."""
        return cls(stored_policies(event.type, event.data), event.version, event.metadata == SUSPENDED)

    @property
    def in_effect(self) -> Policies:
        """The policies that may delete events now."""
        return () if self.suspended else self.policies

    def next_metadata(self, *, resumes: bool) -> bytes:
        """The metadata of the event that replaces these policies."""
        return RESUMED if resumes else SUSPENDED if self.suspended else b""

    def check(self, expected: Policies | None) -> None:
        """Raise `WrongExpectedVersion` unless these are the `expected` policies. None expects any."""
        if expected not in (None, self.policies):
            raise WrongExpectedVersion(POLICY_STREAM, "the policies that were read", self.version)

    def check_prefixes(self, new: Policies) -> None:
        """Raise `InvalidRequest` if a new policy has a `*`, with which it would protect no stream. A stored
        prefix may have one."""
        stored = {policy.prefix for policy in self.policies}
        for policy in new:
            if "*" in policy.prefix and policy.prefix not in stored:
                raise wildcard_refused(policy.prefix)

    def check_none_replaced(self, new: Policies, advice: str) -> None:
        """Raise `InvalidRequest` if `new` removes or changes a policy. `advice` says how to allow it."""
        if replaced := [policy for policy in self.policies if policy not in new]:
            others = f" and {len(replaced) - 1} more" if len(replaced) > 1 else ""
            raise InvalidRequest(
                f"this would remove or change the retention policy ({replaced[0].describe()}){others};"
                f" nothing was changed. Include every policy that shall stay, or {advice}"
            )

    def check_change(self, new: Policies, replacing: Policies | None) -> None:
        """Raise unless `set_retention` may store `new`. A program can repeat its call at every start, also
        on a new store."""
        self.check_prefixes(new)
        if replacing is None:
            self.check_none_replaced(new, "pass the current policies as `replacing=`")
        elif self.version and set(self.policies) not in (set(new), set(replacing)):
            self.check(replacing)


async def replace_policies(
    new: Policies,
    replacing: Policies | None,
    read: Callable[[], Awaitable[StoredPolicies]],
    write: Callable[[int], Awaitable[object]],
    *,
    rewrites: bool = False,
) -> None:
    """The `set_retention` of a client or a repository. `write` stores `new` after the given version. Only a
    change is stored, except with `rewrites`."""
    stored = await read()
    while True:
        stored.check_change(new, replacing)
        if new == stored.policies and not rewrites:
            return
        try:
            await write(stored.version)
            return
        except WrongExpectedVersion:  # workers that start together make the same call
            if stored == (stored := await read()):
                raise


def policy_chunks(policies: Policies, event_id: bytes, metadata: bytes = b"") -> tuple[Chunk, ...]:
    """The event that stores the policies in `POLICY_STREAM`."""
    event = (event_id, POLICIES_SET, encode_policies(policies), metadata, JSON)
    return tuple(pack_chunks([event], compress=False))


def policies_in(chunks: Sequence[Chunk]) -> Policies:
    """Decode and validate an untrusted append to `POLICY_STREAM`. Raises `InvalidRequest`."""
    try:
        (chunk,) = chunks
        if (chunk.count, chunk.codec) != (1, PLAIN) or len(chunk.data) > DOCUMENT_BYTES_MAX:
            raise ValueError
        ((_, event_type, data, _, encoding),) = unpack_chunk(chunk)
        if (event_type, encoding) != (POLICIES_SET, JSON):
            raise ValueError
    except ValueError, Corrupt:
        raise InvalidRequest(
            f"stream {POLICY_STREAM!r} is reserved for retention policies; use `set_retention`"
        ) from None
    return decode_policies(data)


def stored_policies(event_type: str, data: bytes) -> Policies:
    """The policies in the newest event of `POLICY_STREAM`. An event of another type holds none: an
    application wrote it before names with `$` were reserved. Raises `InvalidRequest`."""
    return decode_policies(data) if event_type == POLICIES_SET else ()
