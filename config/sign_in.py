"""The tokens in the links to the console. Over HTTP, each stands for the secret that made it: the client
secret, or the cluster secret, which also has the role `admin`.

Links end up in logs and in a browser's history, so a token expires, and does not reveal the secret. It is
its expiry and an HMAC-SHA256 of that, which every node can verify without shared state.

A link that may go to a log has a *short token*. The console exchanges it for a lasting one at once.
"""

from __future__ import annotations

import hmac
import re

LIFETIME_S = 24 * 3600
SHORT_LIFETIME_S = 10 * 60

_SHORT = "short-"
_TOKEN = re.compile(f"({_SHORT})?sign-in-([0-9]{{1,12}})-[0-9a-f]{{32}}")


def sign_in_token(client_secret: str, until_s: int, *, is_short: bool = False) -> str:
    """A token that is valid until this Unix time."""
    head = f"{_SHORT if is_short else ''}sign-in-{until_s}"
    return f"{head}-{hmac.digest(client_secret.encode(), head.encode(), 'sha256').hex()[:32]}"


def is_sign_in_token(text: str, client_secret: str, now_s: float) -> bool:
    """Whether the text is a token of this secret that has not expired."""
    match = _TOKEN.fullmatch(text)
    if match is None or int(match[2]) < now_s:
        return False
    return hmac.compare_digest(text, sign_in_token(client_secret, int(match[2]), is_short=bool(match[1])))


def lasting_token(text: str, client_secret: str, now_s: float) -> str:
    """The token for which a valid short one is exchanged. Empty for any other text."""
    if text.startswith(_SHORT) and is_sign_in_token(text, client_secret, now_s):
        return sign_in_token(client_secret, int(now_s) + LIFETIME_S)
    return ""
