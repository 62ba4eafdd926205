"""Draws panels of horizontal bars, each with a median and a range, as SVG."""

import statistics
from html import escape

# By panel title and bar label: the values of all rounds.
Panels = dict[str, dict[str, list[float]]]

COLUMNS, PANEL_WIDTH, LABEL_WIDTH, BAR_WIDTH, ROW = 2, 440, 160, 200, 20


def panel(title: str, bars: dict[str, list[float]], highlighted: str) -> list[str]:
    scale = BAR_WIDTH / max(1, *(max(values) for values in bars.values()))
    parts = [f'<text x="12" font-weight="bold">{escape(title)}</text>']
    for row, (label, values) in enumerate(bars.items(), 1):
        median, y = statistics.median(values), row * ROW
        low, high = (LABEL_WIDTH + value * scale for value in (min(values), max(values)))
        colour = "#e09b13" if label == highlighted else "#aab2bd"
        parts += [
            f'<text x="{LABEL_WIDTH - 8}" y="{y}" text-anchor="end">{escape(label)}</text>',
            f'<rect x="{LABEL_WIDTH}" y="{y - 11}" width="{median * scale:.1f}" height="14" fill="{colour}"/>',
            f'<path d="M{low:.1f} {y - 4}H{high:.1f}" stroke="#222"/>',
            f'<text x="{high + 6:.1f}" y="{y}">{median:,.0f}</text>',
        ]
    return parts


def draw(panels: Panels, highlighted: str, legend: str) -> str:
    """Each panel has its own scale, which starts at zero."""
    panel_height = (max(map(len, panels.values()), default=0) + 2) * ROW
    width, height = COLUMNS * PANEL_WIDTH, -(-len(panels) // COLUMNS) * panel_height + 2 * ROW
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" viewBox="0 0 {width} {height}"',
        ' font-family="sans-serif" font-size="12" fill="#222">',
        '<rect width="100%" height="100%" fill="#fff"/>',
    ]
    for index, (title, bars) in enumerate(panels.items()):
        row, column = divmod(index, COLUMNS)
        origin = f"{column * PANEL_WIDTH} {row * panel_height + 24}"
        parts += [f'<g transform="translate({origin})">', *panel(title, bars, highlighted), "</g>"]
    return "\n".join([*parts, f'<text x="12" y="{height - 14}">{escape(legend)}</text>', "</svg>", ""])
