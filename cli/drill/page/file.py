"""The report's file: checked before the drill starts, and written atomically without secrets."""

from __future__ import annotations

import os
import tempfile
from pathlib import Path

import click

from allsource.cli.atomic_file import NewFile, put
from allsource.config.schema import Settings


def require_writable(path: Path, config: Path) -> None:
    """Raise `UsageError` unless `write_page` can create or replace this file."""
    try:
        if path.exists() and (not path.is_file() or path.samefile(config)):
            what = "the config file" if path.is_file() else "not a regular file"
            raise click.UsageError(f"--report {path} is {what}; name another file, such as drill.html")
        target = Path(os.path.realpath(path))
        with tempfile.NamedTemporaryFile(prefix=f".{target.name}.", dir=target.parent):
            pass
    except OSError as error:
        raise click.UsageError(
            f"--report {path} cannot be written ({error.strerror}); name a file in a writable directory"
        ) from None


def write_page(path: Path, page: str) -> None:
    """Create or replace the file, or the target of a link. Raises `OSError`."""
    umask = os.umask(0o077)
    os.umask(umask)
    put(NewFile(Path(os.path.realpath(path)), page.encode(), 0o666 & ~umask))


def without_secrets(text: str, settings: Settings) -> str:
    """An error's text, which may quote the nodes' logs, without the secrets of the config file."""
    secrets = (
        settings.secret,
        settings.client_secret,
        settings.previous_secret,
        settings.previous_client_secret,
        settings.storage.dsn,
    )
    for secret in sorted(filter(None, secrets), key=len, reverse=True):
        text = text.replace(secret, "[secret]")
    return text
