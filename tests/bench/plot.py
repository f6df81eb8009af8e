"""Draw the latencies and throughputs of one run as an SVG file."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from tests.bench.measure import Samples

_TICKS_MS = (0.2, 0.5, 1, 2, 5)


def draw(path: Path, alone: Mapping[str, Samples], by_clients: Mapping[str, Mapping[int, float]]) -> None:
    """Draw how many calls end within which time, and calls a second over the number under way at once."""
    import matplotlib as mpl

    mpl.use("svg")
    mpl.rcParams["svg.hashsalt"] = "concoord"  # The same figures give the same file.
    from matplotlib import pyplot as plt

    figure, (left, right) = plt.subplots(1, 2, figsize=(11, 4))
    for name, samples in alone.items():
        shares = [step / 200 for step in range(200)]
        left.plot([samples.quantile(share) * 1e3 for share in shares], shares, label=name)
    left.set(xscale="log", xlabel="milliseconds", ylabel="share of the calls", title="One call at a time")
    for name, per_s in by_clients.items():
        right.plot(list(per_s), list(per_s.values()), marker="o", label=name)
    right.set(xscale="log", yscale="log", xlabel="calls in flight", ylabel="calls a second", title="Many at once")
    left.set_xticks(_TICKS_MS, map(str, _TICKS_MS))
    left.minorticks_off()
    right.minorticks_off()
    right.xaxis.set_major_formatter("{x:,.0f}")
    right.yaxis.set_major_formatter("{x:,.0f}")
    for axes in (left, right):
        axes.grid(alpha=0.3)
        axes.legend(fontsize="small")
    figure.tight_layout()
    figure.savefig(path, metadata={"Date": None})
    plt.close(figure)
