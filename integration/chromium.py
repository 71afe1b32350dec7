"""How Playwright starts the machine's own Chromium. `scripts/deploy-tools` installs it."""

import os
import shutil
from typing import Any

from integration.deploy.tools import unavailable

_NAMES = ("chromium-headless-shell", "chromium", "chromium-browser", "google-chrome")
"""The headless shell comes first. It is the same engine without the browser's own interface, which doubles
the CPU time of a new tab."""


def launch_options() -> dict[str, Any]:
    """The arguments of `chromium.launch`. Without a browser, the test is skipped, or fails in CI."""
    program = os.environ.get("CHROMIUM") or next(filter(None, map(shutil.which, _NAMES)), None)
    if program is None:
        unavailable("needs Chromium on the PATH or in $CHROMIUM: run scripts/deploy-tools")
    return {"executable_path": program, "args": ["--disable-gpu", "--disable-quic"]}
