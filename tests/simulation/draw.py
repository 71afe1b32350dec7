"""Derives a plan from a seed: a random fault mix (`mixture`), shaped by a theme (`themes`)."""

from random import Random

from tests.simulation.mixture import draw_mixed
from tests.simulation.plan import Plan
from tests.simulation.themes import THEMES


def draw_plan(seed: int, theme: str = "", *, may_delete: bool = True) -> Plan:
    """The plan for a seed. `theme` overrides the theme that the seed would draw, which is never `deletion`
    unless it `may_delete`."""
    random = Random(f"plan {seed}")
    drawn = random.choices(list(THEMES), [weight for weight, _ in THEMES.values()])[0]
    if drawn == "members" and seed % 2:  # a weight of its own would change the plan of most other seeds
        drawn = "disasters"
    if may_delete and seed % 5 == 1:
        drawn = "deletion"
    _, shape = THEMES[theme or drawn]
    return shape(draw_mixed(random, seed), random)


__all__ = ["THEMES", "draw_plan"]
