"""The figures of a row, as the keys of `--json`, and the cells of their tables."""

from collections.abc import Sequence
from dataclasses import asdict
from statistics import median
from typing import Any

from scripts.benchmarks.interfaces.meter import Cost

type Figures = dict[str, Any]


def cost_us(costs: Sequence[Cost]) -> float:
    """The time for each further unit. If the sizes have about as many units, it is the large run's mean."""
    small, large = costs[0], costs[-1]
    if large.units > 2 * small.units and large.us > small.us:
        return (large.us - small.us) / (large.units - small.units)
    return large.us / large.units


def figures_of(costs: Sequence[Cost]) -> Figures:
    small, large = costs[0], costs[-1]
    growth = (large.us / large.units) / (small.us / small.units)
    return {"small": asdict(small), "large": asdict(large), "growth": growth, "cost_us": cost_us(costs)}


def comparison_of(own: Sequence[Sequence[Cost]], other: Sequence[Sequence[Cost]]) -> Figures:
    """From the costs of each round."""
    rounds = list(zip(own, other, strict=True))
    ratios = [cost_us(ours) / cost_us(theirs) for ours, theirs in rounds]
    return {
        "cost_us": median(map(cost_us, own)),
        "other_us": median(map(cost_us, other)),
        "ratio": median(ratios),
        "ratios": ratios,
        "large_ratio": median(ours[-1].us / theirs[-1].us for ours, theirs in rounds),
        "growth": median(figures_of(costs)["growth"] for costs in own),
    }


def _number(value: float) -> str:
    return f"{value:,.0f}" if value >= 20 or not value else f"{value:.1f}"


def _parts(cost: Figures) -> str:
    return "+".join(_number(1e6 * cost[part] / cost["units"]) for part in ("client_s", "server_s"))


def cells(figures: Figures) -> dict[str, str]:
    """A line of the table, by heading."""
    first = {"row": figures["row"], "per": figures["unit"], "us": _number(figures["cost_us"])}
    ratio, growth = f"{figures['ratio']:.2f}" if "ratio" in figures else "", f"{figures['growth']:.2f}"
    if "other_us" in figures:
        return first | {
            "other's us": _number(figures["other_us"]),
            "ratio": ratio,
            "range": f"{min(figures['ratios']):.2f} to {max(figures['ratios']):.2f}",
            "large run's ratio": f"{figures['large_ratio']:.2f}",
            "growth": growth,
        }
    large = figures["large"]
    return first | {
        "baseline": figures.get("baseline", ""),
        "ratio": ratio,
        "small": _parts(figures["small"]),
        "large": _parts(large),
        "growth": growth,
        "MiB": f"{large['client_mib']:.0f}+{large['server_mib']:.0f}",
    }
