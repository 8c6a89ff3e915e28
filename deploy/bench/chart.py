"""An SVG chart of the rates relative to etcd. Its scale is logarithmic, so that a loss is as long as an equal gain."""

from __future__ import annotations

import math
from html import escape

from tables import Comparison, ratio_text

WIDTH, LEFT, RIGHT, TOP = 820, 300, 770, 70
ROW_GAP, BAR_HEIGHT = 8, 12
# Of the bars of a row, from the first on.
COLOURS = ("#1f6feb", "#8fbcff", "#0a3069")
LOSS_COLOURS = ("#cf222e", "#ff9aa0", "#6e011a")
# Smaller ratios are drawn as this one.
RATIO_MIN = 1 / 64


def text(x: float, y: float, content: str, anchor: str = "start") -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}" text-anchor="{anchor}">{escape(content)}</text>'


def box(x: float, y: float, width: float, height: float, colour: str) -> str:
    return f'<rect x="{x:.0f}" y="{y:.0f}" width="{max(1, width):.0f}" height="{height:.0f}" fill="{colour}"/>'


def svg(all_rows: list[Comparison], columns: dict[str, str]) -> str:
    """`columns` has the title of each system, and at most as many as there are colours."""
    row_height = ROW_GAP + (BAR_HEIGHT + 1) * len(columns)
    rows = [row for row in all_rows if row.ratios]
    powers = [math.log2(max(ratio.median, RATIO_MIN)) for row in rows for ratio in row.ratios.values()]
    lowest, highest = min(-1, math.floor(min(powers))), max(1, math.ceil(max(powers)))
    bottom = TOP + row_height * len(rows)

    def x_of(ratio: float) -> float:
        return LEFT + (math.log2(max(ratio, RATIO_MIN)) - lowest) / (highest - lowest) * (RIGHT - LEFT)

    parts = [box(0, 0, WIDTH, bottom + 30, "#ffffff")]
    parts.append(text(16, 24, "Operations a second of RangeDB, relative to etcd. Losses are red."))
    for index, title in enumerate(columns.values()):
        parts.append(box(16 + 170 * index, 37, BAR_HEIGHT, BAR_HEIGHT, COLOURS[index]))
        parts.append(text(34 + 170 * index, 48, title.replace("`server`", "server processes")))
    for power in range(lowest, highest + 1):
        parts.append(box(x_of(2.0**power), TOP - 6, 1, bottom - TOP + 6, "#24292f" if power == 0 else "#d8dee4"))
        parts.append(text(x_of(2.0**power), bottom + 16, "etcd" if power == 0 else f"{2.0**power:g}×", "middle"))
    for index, row in enumerate(rows):
        y = TOP + row_height * index
        clients = "1 client" if row.clients == 1 else f"{row.clients} clients"
        parts.append(text(LEFT - 10, y + row_height / 2, f"{row.title}, {clients}", "end"))
        for place, system in enumerate(columns):
            if system in row.ratios:
                ratio, top = row.ratios[system].median, y + place * (BAR_HEIGHT + 1)
                start, end = sorted((x_of(1), x_of(ratio)))
                parts.append(box(start, top, end - start, BAR_HEIGHT, (LOSS_COLOURS if ratio < 1 else COLOURS)[place]))
                parts.append(text(end + 5, top + BAR_HEIGHT - 1, ratio_text(ratio)))
    size = f'width="{WIDTH}" height="{bottom + 30}" viewBox="0 0 {WIDTH} {bottom + 30}"'
    style = 'font-family="sans-serif" font-size="12" fill="#24292f"'
    return "\n".join([f'<svg xmlns="http://www.w3.org/2000/svg" {size} {style}>', *parts, "</svg>", ""])
