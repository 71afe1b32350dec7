"""Secrets with a byte order mark or white space at their ends, which an editor or `echo` adds unnoticed.

The padding is not part of the secret, so every copy of a secret gives the same keys. The released versions
counted it, and their nodes and clients may still be running. The padded text therefore becomes the previous
secret, which nodes accept and dial with as in a rotation.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import NamedTuple

from allsource.config.client_secret import derived_client_secret
from allsource.config.schema import Settings

_LENGTH_MIN = 8
_TO_KEEP = 'to keep the padding, write {literal: "..."}'


class Padding(NamedTuple):
    """What is known about one padded secret."""

    secret: str
    """The secret without the padding."""
    cause: str
    """A clause such as "the file key.txt ends with white space"."""


def without_padding(settings: Settings, paddings: Mapping[str, Padding]) -> Settings:
    """The settings with trimmed secrets, and a warning for each. `paddings` is by the setting's key."""
    if not paddings:
        return settings
    reason = ""
    if settings.previous_secret or settings.previous_client_secret:
        reason = "a previous secret is set"  # there is no place for a third one
    elif any(len(padding.secret) < _LENGTH_MIN for padding in paddings.values()):
        reason = "a secret is too short without it"
    if reason:
        advice = (
            f"which counts as part of the secret because {reason}. Removing it changes the secret, so "
            f"that needs a rotation; {_TO_KEEP}"
        )
    else:
        advice = (
            "which is not part of the secret. Release 0.2 counted it, so nodes accept both forms. "
            "Remove it when all nodes are upgraded and all clients have the output of `allsource config "
            f"client-secret`; {_TO_KEEP}"
        )
        settings = _rotated(settings, paddings)
    warnings = (f"{key}: {padding.cause}, {advice}" for key, padding in paddings.items())
    return replace(settings, warnings=(*settings.warnings, *warnings))


def _rotated(settings: Settings, paddings: Mapping[str, Padding]) -> Settings:
    client_secret = paddings["client_secret"].secret if "client_secret" in paddings else ""
    if "secret" in paddings:
        settings = replace(settings, secret=paddings["secret"].secret, previous_secret=settings.secret)
        if "client_secret" in settings.left_out:
            client_secret = derived_client_secret(settings.secret)
    if not client_secret:
        return settings
    return replace(settings, client_secret=client_secret, previous_client_secret=settings.client_secret)
