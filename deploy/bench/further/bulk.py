"""Restore, import, count and export. Each round has a new cluster with the default
settings. A figure counts only if the cluster has all records afterwards."""

from __future__ import annotations

from records import PATIENT, RECORD_VALUE_BYTES, check_count, import_records, timed
from results import Results
from settings import Settings
from systems import System, started

RESTORED_VALUE_BYTES = 64 << 10


def run(settings: Settings, results: Results) -> None:
    for name in settings.rangedb_systems * settings.bulk_rounds:
        with results.attempt(f"the start of {name}"), started(name, settings) as system:
            # First, because a backup contains all keys.
            with results.attempt(f"the restore of {name}"):
                restore(system, results)
            for records in settings.records:
                with results.attempt(f"{records} records of {name}"):
                    import_count_export(system, results, records)


def add(results: Results, system: System, title: str, figure: float, unit: str) -> None:
    results.add_figure("bulk", f"{title}, {unit}", system.name, figure)


def restore(system: System, results: Results) -> None:
    count = system.settings.restore_bytes // RESTORED_VALUE_BYTES
    if count == 0:
        return
    url = f"file://{system.processes.data / 'backup'}"
    import_records(system, "/saved/", count, RESTORED_VALUE_BYTES)
    system.cli("admin", "backup", "create", url, "--bandwidth", "0B", "--wait", *PATIENT)
    _, seconds = timed(system, "admin", "backup", "restore", url, "--prefix", "/saved/", "--into", "/back/", *PATIENT)
    check_count("the restore", system.cli("range", "--prefix", "/back/", "--count", *PATIENT)["count"], count)
    title = f"restore of {system.settings.restore_bytes >> 20:,} MiB"
    add(results, system, title, system.settings.restore_bytes / 1e6 / seconds, "MB/s")


def import_count_export(system: System, results: Results, count: int) -> None:
    prefix = f"/records-{count}/"
    import_seconds = import_records(system, prefix, count, RECORD_VALUE_BYTES)
    counted, count_seconds = timed(system, "range", "--prefix", prefix, "--count", *PATIENT)
    check_count("the import", counted["count"], count)
    add(results, system, f"import of {count:,} records in random order", count / import_seconds, "a second")
    if count != max(system.settings.records):
        return
    add(results, system, f"count of {count:,} keys", count_seconds, "s")
    path = system.processes.data / "exported.jsonl"
    exported, seconds = timed(system, "export", path, "--prefix", prefix, *PATIENT)
    path.unlink()
    check_count("the export", exported["records"], count)
    add(results, system, f"export of {count:,} keys", seconds, "s")
