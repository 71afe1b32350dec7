"""An `UpgradeGate` for the tests that build a node's components without its handshakes."""


class AllUpgraded:
    """Every member can store every log format."""

    def refusal(self, *_) -> None:
        return None
