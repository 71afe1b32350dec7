"""Validates an append's names, events and size, before it is decided."""

from collections.abc import Generator

from allsource.node.requests.context import AppendContext, ReplicaState
from allsource.node.requests.faults import OnFault
from allsource.node.requests.write.oversized import (
    HIGHEST_LIMITS,
    first_id_of,
    is_own,
    may_repeat,
    own_limits,
)
from allsource.node.requests.write.pending import Responder
from allsource.node.requests.write.policy import AppendPolicy
from allsource.storage.model.appends.append import (
    check_append,
    check_append_in_steps,
)
from allsource.storage.model.chunks import CheckedEvents
from allsource.storage.model.errors import (
    Corrupt,
    InvalidRequest,
    TooLarge,
    Unavailable,
)
from allsource.storage.reading.entries import RecentEntries
from allsource.storage.reading.log_view import LogView


class Validator:
    """Returns the checked events of a valid append, and responds to an invalid one."""

    def __init__(
        self,
        replica: ReplicaState,
        entries: RecentEntries,
        policy: AppendPolicy,
        responder: Responder,
        on_fault: OnFault,
    ) -> None:
        self._replica = replica
        self._entries = entries
        self._limits = policy.limits
        self._control = policy.control
        self._allows_reserved = policy.allows_reserved
        self._responder = responder
        self._on_fault = on_fault

    def check(self, view: LogView, context: AppendContext) -> list[CheckedEvents] | None:
        """Validate an append at once. Returns None if it has been rejected, or will be tried again."""
        try:
            is_system = self._allows_reserved or context.partition == self._control
            return check_append(context.request, self._limits, is_system=is_system)
        except TooLarge as excess:
            return self._check_oversized(view, context, excess)
        except Exception as error:
            self.reject(context, error)
            return None

    def check_in_steps(self, context: AppendContext) -> Generator[None, None, list[CheckedEvents]]:
        """The validation of a large append. If it raises `TooLarge`, only `check` can tell whether the
        limits apply. Pass any other exception to `reject`."""
        is_system = self._allows_reserved or context.partition == self._control
        return check_append_in_steps(context.request, self._limits, is_system=is_system)

    def reject(self, context: AppendContext, error: Exception) -> None:
        """Reject an append that is invalid, or whose validation hit a bug. Nothing was decided yet."""
        self._responder.refuse(
            context, error if isinstance(error, InvalidRequest) else self._on_fault(error)
        )

    def _check_oversized(
        self, view: LogView, context: AppendContext, excess: TooLarge
    ) -> list[CheckedEvents] | None:
        """Like `check`, for an append that exceeds the limits, which may not apply (`oversized`)."""
        request, partition = context.request, context.partition
        try:
            if is_own(request):
                limits = own_limits(self._limits)
            elif self._admits_retry(view, context, excess):
                limits = HIGHEST_LIMITS
            else:
                return None
            is_system = self._allows_reserved or partition == self._control
            return check_append(request, limits, is_system=is_system)
        except Corrupt as damage:
            self._responder.retry_elsewhere(context, damage)
        except Unavailable as outage:
            self._responder.refuse(context, outage)
        except Exception as error:
            self.reject(context, error)
        return None

    def _admits_retry(self, view: LogView, context: AppendContext, excess: TooLarge) -> bool:
        """Whether an oversized append's first id is committed, so that it cannot be stored again. If not,
        the append has been rejected, or will be tried again."""
        request, partition = context.request, context.partition
        first_id = first_id_of(request)
        place = view.place_of_append(first_id) if first_id else None
        if place is not None and not view.has_expired(place, request.keeps_ids):
            if place.index > self._replica.commit_index(partition):
                self._responder.retry(context)
                return False
            (entry,) = self._entries.at(partition, [place.index])
            if may_repeat(request, entry.content(place.ordinal), self._limits.append_bytes_max):
                return True
        # A newer leader with higher limits may have stored an earlier attempt, so confirm the leadership.
        self._responder.refuse_after_barrier(context, excess, 0)
        return False
