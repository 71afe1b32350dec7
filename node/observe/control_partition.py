"""Names the control partition in a node's errors and log lines, because users do not know its number."""

from structlog.typing import EventDict

from allsource.storage.model.errors import AllsourceError, NoMajority, NoOwner
from allsource.storage.model.printable import name_control_partition

_ADVICE = ". It needs a majority of its nodes: `allsource status` shows which are down"
_TEXT_FIELDS = ("event", "reason", "found", "error")


def rename_in_error(control: int, error: AllsourceError) -> None:
    """Reword an error that is about the control partition. Its `details` keep the number."""
    message = name_control_partition(error.message, control)
    if message != error.message:
        error.message = message + (_ADVICE if isinstance(error, NoOwner | NoMajority) else "")
        error.args = (error.message,)


def rename_in_line(control: int, _logger: object, _level: str, line: EventDict) -> EventDict:
    """A structlog processor. The name gets its own field, so that the others stay numeric in JSON logs."""
    if line.get("partition") == control:
        del line["partition"]
        line["control_partition"] = True
    if isinstance(numbers := line.get("partitions"), list) and control in numbers:
        line["partitions"] = [number for number in numbers if number != control]
        line["control_partition"] = True
    for field in _TEXT_FIELDS:
        if isinstance(text := line.get(field), str):
            line[field] = name_control_partition(text, control)
    return line
