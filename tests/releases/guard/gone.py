"""Stands in for the private names that a release's tests import and the present code no longer has.

A test module then still loads, and only the tests that use such a name are left out. Child processes import this
module too, so it must not import pytest.
"""

from contextlib import contextmanager

used = []
"""The names that the running test has needed. The code under test may have caught the error."""


class NameGone(Exception):
    pass


class Placeholder:
    def __init__(self, name):
        self.__name = name

    def __repr__(self):
        return f"<gone: {self.__name}>"

    def __getattr__(self, attribute):
        if attribute.startswith(("__", "_pytest", "_fixture", "_hypothesis")):  # tools probe whatever a module holds
            raise AttributeError(attribute)
        self.__fail()

    def __fail(self, *arguments, **options):
        used.append(self.__name)
        raise NameGone(self.__name)

    __call__ = __getitem__ = __iter__ = __len__ = __contains__ = __mro_entries__ = __instancecheck__ = __fail
    __index__ = __float__ = __format__ = __str__ = __lt__ = __le__ = __gt__ = __ge__ = __neg__ = __or__ = __ror__ = (
        __fail
    )
    __add__ = __radd__ = __sub__ = __rsub__ = __mul__ = __rmul__ = __truediv__ = __rtruediv__ = __floordiv__ = __fail


@contextmanager
def defining(namespace, *names):
    """If the statement inside needs a name that is gone, the names that it defines are gone too."""
    try:
        yield
    except NameGone as error:
        placeholder = Placeholder(str(error))
        for name in names:
            if name.startswith(("test_", "Test")):  # it still counts, as a test that was left out
                namespace[f"test_{name.removeprefix('test_')}"] = lambda placeholder=placeholder: placeholder()
            else:
                namespace[name] = placeholder
