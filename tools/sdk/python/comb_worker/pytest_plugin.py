"""The fixture `comb`. pytest loads this module when the package is installed."""

from collections.abc import Iterator

import pytest

from .testing import Daemon


@pytest.fixture
def comb() -> Iterator[Daemon]:
    """A fresh Comb daemon. Clients and workers without a URL of their own use it during the test."""
    with Daemon() as daemon, daemon.as_default():
        yield daemon
