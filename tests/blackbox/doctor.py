"""Shows that each check can fail: falsifies one detail of a history, and expects the check to report it."""

import pickle
from typing import Callable

from checks import Checker, is_renewal
from history import ACCOUNTS, Entry, Event, History, Snapshot, Write


def find_blind_checks(history: History) -> tuple[int, list[str]]:
    """Returns the number of checks that have reported their falsification, and the names of those that have not."""
    original = pickle.dumps(history)
    known = set(Checker(history).run().violations)
    detected, blind = 0, []
    for check, falsify in FALSIFICATIONS.items():
        doctored = pickle.loads(original)
        try:
            falsify(doctored)
        except StopIteration:  # A short run may have no such operation.
            continue
        if any(name == check for name, _ in set(Checker(doctored).run().violations) - known):
            detected += 1
        else:
            blind.append(check)
    return detected, blind


def find_events(history: History, kind: str, count_min: int = 1, watch: int = 0) -> list[Event]:
    return next(events for _, events in history.watches[watch].deliveries
                if len(events) >= count_min and events[0].change.kind == kind)


def find_write(history: History, condition: Callable[[Write], object]) -> Write:
    return next(write for write in history.writes if write.outcome == "applied" and condition(write))


def find_list(history: History) -> Snapshot:
    return next(each for each in history.snapshots if each.entries and ACCOUNTS[0] in each.entries)


def change_previous_value(history: History) -> None:
    events = find_events(history, "put")
    events[0] = events[0]._replace(previous=Entry("other", 1))


def change_times_to_live(history: History, ttl_ms: int) -> None:
    for write in history.writes:
        write.ttl_ms = dict.fromkeys(write.ttl_ms, ttl_ms)


def drop_expire_events(history: History) -> None:
    change_times_to_live(history, 1)
    history.load_end += 1 << 40
    for _, events in history.watches[0].deliveries:
        events[:] = [event for event in events if event.change.kind != "expire"]


def change_renewed_value(history: History) -> None:
    write = find_write(history, is_renewal)
    for _, events in history.watches[0].deliveries:
        events[:] = [event._replace(change=event.change._replace(value="other"))
                     if (event.version, event.change.key) == (write.version, write.changes[0].key) else event
                     for event in events]


def read_expired_value(history: History) -> None:
    """Repeats the read of a value with a time to live long after the run."""
    versions = {write.version for write in history.writes if list(write.ttl_ms.values()) == [1000]
                and len(write.changes) == 1}
    read = next(read for read in history.gets if read.version and read.version in versions)
    read.began = read.ended = float("inf")


def delay_lists(history: History) -> None:
    for snapshot in history.snapshots:
        snapshot.began = snapshot.ended = float("inf")


def change_balance(history: History) -> None:
    (find_list(history).entries or {})[ACCOUNTS[0]] = Entry("1000000:other", 1)


def drop_restored_keys(history: History, name: str) -> None:
    next(each for each in history.restores if each.name == name and each.result.entries).result.entries = {}


FALSIFICATIONS: dict[str, Callable[[History], object]] = {
    "acknowledged write is delivered whole": lambda history: find_events(history, "put", 2).pop(),
    "version has no repeated, refused or partial write":
        lambda history: setattr(find_write(history, lambda write: write.name == "put"), "outcome", "refused"),
    "watch is ordered": lambda history: history.watches[1].deliveries.reverse(),
    "watch keeps its versions": lambda history: history.watches[1].errors.append("version_too_old"),
    "watches agree": lambda history: find_events(history, "delete_range", watch=1).pop(),
    "previous value": change_previous_value,
    "expire is not early": lambda history: change_times_to_live(history, 600_000),
    "expired key is removed": drop_expire_events,
    "repeated write has one result": lambda history: find_write(history, bool).answers.append((200, 1)),
    "condition held": lambda history: find_write(history, bool).conditions.update({ACCOUNTS[0]: 1}),
    "renewal keeps a live value": change_renewed_value,
    "count equals the folded events": lambda history: setattr(find_list(history), "count", 0),
    "list equals the folded events": change_balance,
    "bank total": change_balance,
    "get is not stale": read_expired_value,
    "get has not expired": read_expired_value,
    "get has the value of its version": lambda history: setattr(history.gets[0], "value", "other"),
    "version agrees with real time": lambda history: setattr(find_write(history, bool), "began", float("inf")),
    "listed key is not stale": delay_lists,
    "listed key has not expired": delay_lists,
    "key of a condition had not expired": lambda history: change_times_to_live(history, 1),
    "gets and lists agree on one order":
        lambda history: history.counters.lists.append((1 << 30, max(history.counters.first_after_put, default=0) - 1)),
    "key after a restore": lambda history: drop_restored_keys(history, "restore"),
    "key after a rewind": lambda history: drop_restored_keys(history, "rewind"),
}
