"""The rates beside etcd when neither system is tuned: RangeDB splits and merges as it likes, and etcd has its quota."""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import replace

from results import Results
from settings import Settings

from further import etcd_api, rates
from further.rates import Row

PART = "defaults"


def copied(rows: list[Row], names: str, suffix: str = "") -> list[Row]:
    return [replace(it, name=f"{PART}-{it.name}", title=it.title + suffix) for it in rows if it.name in names.split()]


# The gets are what makes a range split. Large values would exceed the quota.
NATIVE_ROWS = copied(rates.ROWS, "put-1 put-256 get-256 batch-1 batch-64")
ETCD_ROWS = copied(etcd_api.ROWS, "etcd-put-1 etcd-put-256 etcd-get-256", " through etcd's API")
ROWS = NATIVE_ROWS + ETCD_ROWS


def run(settings: Settings, results: Results) -> None:
    settings = replace(settings, is_tuned=False, split_by_load=True)
    chosen = rates.selected(ROWS, settings)
    for group, start_all in ((NATIVE_ROWS, rates.start_all), (ETCD_ROWS, etcd_api.start_all)):
        if rows := [row for row in group if row in chosen]:
            with ExitStack() as stack:
                systems = start_all(settings.systems, settings, results, stack)
                rates.measure_rounds(PART, rows, systems, settings, results)
