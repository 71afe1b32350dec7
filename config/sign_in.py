"""The tokens in the links to the console. Over HTTP, each stands for the secret that made it: the client
secret, or the cluster secret, which also has the role `admin`.

Links end up in a browser's history, so a token expires, and does not reveal the secret. It is its expiry
and an HMAC-SHA256 of that, which every node can verify without shared state. No token yields another.
"""

import hmac
import re

LIFETIME_S = 24 * 3600

_TOKEN = re.compile("sign-in-([0-9]{1,12})-[0-9a-f]{32}")


def sign_in_token(secret: str, until_s: int) -> str:
    """A token that is valid until this Unix time."""
    head = f"sign-in-{until_s}"
    return f"{head}-{hmac.digest(secret.encode(), head.encode(), 'sha256').hex()[:32]}"


def is_sign_in_token(text: str, secret: str, now_s: float) -> bool:
    """Whether the text is a token of this secret that has not expired."""
    match = _TOKEN.fullmatch(text)
    if match is None or int(match[1]) < now_s:
        return False
    return hmac.compare_digest(text, sign_in_token(secret, int(match[1])))
