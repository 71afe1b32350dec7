"""Free ports for temporary clusters."""

from allsource.cli.control import ports


def test_a_port_that_nobody_has_bound_yet_is_not_returned_again(monkeypatch):
    """A caller may write several config files before it starts a node."""
    monkeypatch.setattr(ports, "_first_ephemeral_port", lambda: 10_600)
    monkeypatch.setattr(ports, "_is_free", lambda port: True)
    taken = [first + step for _ in range(40) for first in ports.free_ports(2, span=2) for step in (0, 1)]
    assert len(set(taken)) == 160
