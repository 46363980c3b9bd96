"""For the tests in which only some cases are meant to leave something unchecked."""

import contextlib

import pytest

from kvpoll.testing import UncheckedWarning


def warns_if(is_expected, match, category=UncheckedWarning):
    """Return a context that requires this warning if it is expected."""
    return pytest.warns(category, match=match) if is_expected else contextlib.nullcontext()
