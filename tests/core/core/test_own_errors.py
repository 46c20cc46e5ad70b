"""A program's own subclasses of Converge's errors keep their fields in a pickle."""

import copyreg
import pickle

import attrs
import pytest
from tblib.pickling_support import pickle_exception

from converge.app import GiveUp
from converge.core.errors import ConvergeError

pytestmark = pytest.mark.quick


@attrs.define
class Declined(GiveUp):
    code: int


@attrs.frozen
class Rejected(ConvergeError):
    code: int


class Missing(ConvergeError, OSError):
    pass


@pytest.mark.parametrize(
    ("error", "field", "value"),
    [(Declined(3), "code", 3), (Rejected(4), "code", 4), (Missing(2, "gone", "a.txt"), "filename", "a.txt")],
)
def test_a_pickled_subclass_keeps_its_fields(error, field, value):
    copy = pickle.loads(pickle.dumps(error))
    assert (type(copy), getattr(copy, field), str(copy)) == (type(error), value, str(error))


def test_a_subclass_keeps_its_fields_under_the_pickling_that_dask_installs(monkeypatch):
    monkeypatch.setitem(copyreg.dispatch_table, Declined, pickle_exception)
    assert pickle.loads(pickle.dumps(Declined(3))).code == 3
