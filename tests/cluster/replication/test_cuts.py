"""The tests of outages again, over a slow link that is cut at random."""

from unittest import mock

import test_outages
from bank import Cuts
from launcher import wait_until
from regions import DELAY_SECONDS, Region

run_once = Region.run


def run_until_reached(region, *arguments):
    """A command that calls the other cluster is repeated after a cut, as an administrator would."""

    def attempt():
        code, output, error = run_once(region, *arguments)
        is_cut = code != 0 and "cannot be reached" in error and "status" not in arguments
        return None if is_cut else (code, output, error)

    return wait_until(f"{arguments} reaches the other cluster", attempt)


class Outages(test_outages.Outages):
    DELAY = DELAY_SECONDS

    def setUp(self):
        super().setUp()
        self.enterContext(mock.patch.object(Region, "run", run_until_reached))
        self.enterContext(Cuts(self.wan, 1))

    @classmethod
    def tearDownClass(cls):
        print(f"{cls.wan.cuts} cuts")
        assert cls.wan.cuts >= 2
