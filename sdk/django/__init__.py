"""allsource in a Django project.

Django imports this module before it is set up, so each name is loaded when it is first used.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from allsource.django.appending import append
    from allsource.django.clients import get_client, new_client
    from allsource.django.conf import database_url
    from allsource.django.tables import DjangoTable
    from allsource.django.testing import working

__all__ = ["DjangoTable", "append", "database_url", "get_client", "new_client", "working"]

_MODULES = {
    "DjangoTable": "tables",
    "append": "appending",
    "database_url": "conf",
    "get_client": "clients",
    "new_client": "clients",
    "working": "testing",
}


def __getattr__(name: str) -> Any:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)
