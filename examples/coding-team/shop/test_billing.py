import unittest

from billing import total


class TotalTest(unittest.TestCase):
    def test_prices_add_up(self) -> None:
        assert total([250, 100]) == 350
