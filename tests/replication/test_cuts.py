"""The tests of outages, of the standby's refusals and of two ways again, over a slow link that is cut at random."""

from unittest import mock

import test_outages
import test_read_only
import test_two_way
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


class WithCuts:
    DELAY = DELAY_SECONDS

    def setUp(self):
        super().setUp()
        self.enterContext(mock.patch.object(Region, "run", run_until_reached))
        self.enterContext(Cuts(self.wan, 1))

    @classmethod
    def tearDownClass(cls):
        print(f"{cls.wan.cuts} cuts")
        assert cls.wan.cuts >= 2


class Outages(WithCuts, test_outages.Outages):
    pass


class ReadOnly(WithCuts, test_read_only.ReadOnly):
    pass


class Position(WithCuts, test_read_only.Position):
    pass


class TwoWay(WithCuts, test_two_way.TwoWay):
    # It makes its own cuts.
    test_random_writes_converge_over_a_link_that_is_cut = None


class StandbyAhead(WithCuts, test_two_way.StandbyAhead):
    pass
