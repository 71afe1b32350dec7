"""The token in the link that `allsource launch` prints. Over HTTP, it stands for the client secret.

Links end up in logs and in a browser's history, so the token expires, and does not reveal the secret. It is
its expiry and an HMAC-SHA256 of that, which every node can verify without shared state.
"""

from __future__ import annotations

import hmac
import re

LIFETIME_S = 24 * 3600

_TOKEN = re.compile("sign-in-([0-9]{1,12})-[0-9a-f]{32}")


def sign_in_token(client_secret: str, until_s: int) -> str:
    """A token that is valid until this Unix time."""
    head = f"sign-in-{until_s}"
    return f"{head}-{hmac.digest(client_secret.encode(), head.encode(), 'sha256').hex()[:32]}"


def is_sign_in_token(text: str, client_secret: str, now_s: float) -> bool:
    """Whether the text is a token of this secret that has not expired."""
    match = _TOKEN.fullmatch(text)
    if match is None or int(match[1]) < now_s:
        return False
    return hmac.compare_digest(text, sign_in_token(client_secret, int(match[1])))
