"""Refuses the quotas of namespaces for `allsource serve`, because only nodes count sizes."""

from collections.abc import Iterable

from allsource.cli.output import to_type
from allsource.config.document import ConfigFault, Fault
from allsource.config.server import NAME, ServerSettings
from allsource.config.values import file_of
from allsource.node.admission.file import read_users
from allsource.storage.model.stream_names.namespaces import Namespace


def quota_refusal(namespaces: Iterable[Namespace]) -> str:
    """Why a server cannot take these namespaces' appends; empty if it can."""
    for name, _, quota in namespaces:
        if quota is not None:
            command = to_type("namespaces", "set", "FILE", name, "--bytes", "none")
            return (
                f"the namespace {name} has a quota, which only nodes can enforce; remove it with"
                f" `{command}`"
            )
    return ""


def check_users_file(settings: ServerSettings) -> None:
    """Raise `ConfigFault` if the server has a users file that is invalid, or declares a quota."""
    if not settings.auth.users_file or not (path := file_of(settings.auth.users_file, NAME)).exists():
        return
    if refusal := quota_refusal(read_users(path).namespaces):
        raise ConfigFault(path, [Fault(0, "", refusal)])
