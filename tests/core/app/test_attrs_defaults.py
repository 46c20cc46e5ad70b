"""Classes of attrs whose defaults cannot be built when a value is read."""

import attrs
import pytest

from converge.app import App


@attrs.define
class Line:
    price: int
    total: int = attrs.Factory(lambda line: 2 * line.price, takes_self=True)


@attrs.define
class Order:
    lines: list[Line]


def test_a_default_that_takes_self_is_refused_with_its_field():
    def ship(order: Order | None) -> None: ...

    with pytest.raises(TypeError, match=r"parameter 'order'.* the default of Line\.total takes self"):
        App().task(ship)
