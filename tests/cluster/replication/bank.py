"""A bank as a paced load, with its checks, and faults that are injected meanwhile.

Each transfer also writes an entry into a ledger. A state is right if its balances follow from its ledger, and complete
if its ledger has every acknowledged transfer and no refused one.
"""

import itertools
import random
import threading

from launcher import wait_until
from regions import SEED

ACCOUNTS, OPENING_BALANCE = 16, 1000
CALL = {"timeout_ms": 3000}


class Background:
    """Within a `with` block, calls each step again and again in a thread of its own, with `pause` seconds between."""

    def __init__(self, steps, pause):
        self.stopped, self.errors, self.pause = threading.Event(), [], pause
        self.threads = [threading.Thread(target=self.repeat, args=it, daemon=True) for it in enumerate(steps)]

    def repeat(self, number, step):
        generator = random.Random(f"{SEED} {type(self).__name__} {number}")
        try:
            while not self.stopped.wait(self.pause):
                step(generator)
        except Exception as error:
            self.errors.append(error)

    def __enter__(self):
        for thread in self.threads:
            thread.start()
        return self

    def __exit__(self, *_):
        self.stopped.set()
        for thread in self.threads:
            thread.join()
        self.check()

    def check(self):
        if self.errors:
            raise self.errors[0]

    def wait_for_more(self, what, count, more):
        """Until the function `count` has grown by `more`."""
        wanted = count() + more
        wait_until(f"there are {more} more {what}", lambda: self.check() or count() >= wanted)


class Bank(Background):
    """Writes to the first of `regions`, and turns to the next one whenever a transfer fails."""

    def __init__(self, prefix, *regions, writers=2, pause=0.05):
        super().__init__([self.transfer] * writers, pause)
        self.prefix, self.regions, self.current, self.numbers = prefix, regions, 0, itertools.count()
        # The key in the ledger, with the region and the version of its commit; and those of refused transfers.
        self.acknowledged, self.refused = {}, set()
        self.accounts = [f"{prefix}account/{number:02}" for number in range(ACCOUNTS)]
        regions[0].put_many(dict.fromkeys(self.accounts, str(OPENING_BALANCE)))

    def transfer(self, generator):
        current = self.current
        if not self.transfer_in(self.regions[current], generator):
            self.current = (current + 1) % len(self.regions)

    def transfer_in(self, region, generator):
        accounts, amount = generator.sample(self.accounts, 2), generator.randint(1, 50)
        begun = region.call("POST", "/transactions", **CALL)
        if begun.status != 200:
            return False
        reads = [region.call("GET", f"/keys/{key}", at=begun.json()["id"], **CALL) for key in accounts]
        if any(it.status != 200 for it in reads):
            return False
        entry = f"{self.prefix}ledger/{next(self.numbers):08}"
        values = {key: str(int(read.text) + change) for key, read, change in zip(accounts, reads, (-amount, amount))}
        values[entry] = f"{' '.join(accounts)} {amount}"
        commit = {
            "token": begun.json()["token"],
            "reads": [{"key": key} for key in accounts],
            "writes": [{"op": "put", "key": key, "value": value} for key, value in values.items()],
        }
        answer = region.call("POST", "/transactions/commit", commit, **CALL)
        if answer.status == 200:
            self.acknowledged[entry] = (region, int(answer.json()["version"]))
        elif answer.is_refusal():
            self.refused.add(entry)
        return answer.status == 200

    def wait_for_transfers(self, more, region=None):
        """Until more transfers are acknowledged, by any region or by this one."""

        def count():
            return sum(region in (None, it) for it, _ in list(self.acknowledged.values()))

        self.wait_for_more("transfers", count, more)

    def check_state(self, state):
        balances = dict.fromkeys(self.accounts, OPENING_BALANCE)
        for key, value in state.items():
            if key.startswith(f"{self.prefix}ledger/"):
                payer, payee, amount = value.split()
                balances[payer] -= int(amount)
                balances[payee] += int(amount)
        found = {key: int(state[key]) for key in self.accounts}
        assert found == balances, f"the balances {found} are not those of the ledger, {balances}"

    def check_complete(self, state):
        self.check_state(state)
        lost, invented = self.acknowledged.keys() - state.keys(), self.refused & state.keys()
        assert not lost, f"acknowledged transfers are lost: {sorted(lost)}"
        assert not invented, f"refused transfers were applied: {sorted(invented)}"


class Auditor(Background):
    """Reads all accounts of a region. Every answer must have the bank's total. `states` are the distinct answers."""

    def __init__(self, bank, region, pause=0.05):
        super().__init__([self.audit], pause)
        self.bank, self.region, self.states = bank, region, set()

    def audit(self, _):
        answer = self.region.call("GET", "/keys", prefix=f"{self.bank.prefix}account/", **CALL)
        if answer.status == 200:
            balances = tuple(int(it["value"]) for it in answer.json()["entries"])
            assert sum(balances) == ACCOUNTS * OPENING_BALANCE, f"{self.region.name} shows {answer.text}"
            self.states.add(balances)

    def wait_for_states(self, more):
        self.wait_for_more(f"states in {self.region.name}", lambda: len(self.states), more)


class Cuts(Background):
    """Cuts the link at random moments, for up to `seconds`.

    Every fifth pause between cuts is five times as long, because a busy machine needs many seconds to reconnect.
    """

    def __init__(self, wan, seconds=2):
        super().__init__([self.cut], 0)
        self.wan, self.seconds, self.factors = wan, seconds, itertools.cycle((1, 1, 1, 1, 5))

    def cut(self, generator):
        if not self.stopped.wait(generator.uniform(1, 2) * self.seconds * next(self.factors)):
            with self.wan.interruption(silently=generator.random() < 0.5):
                self.stopped.wait(generator.uniform(0.05, 1) * self.seconds)
