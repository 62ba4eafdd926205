"""Tests handlers and lookups against a real daemon.

def test_a_lost_response_charges_once(comb):
    comb.client.push("orders", {"id": 1})
    comb.run_until_idle(worker, lose_response())
    assert len(provider.charges) == 1
"""

from ._daemon import Daemon
from ._faults import Fault, crash_after_call, lose_request, lose_response

__all__ = ["Daemon", "Fault", "crash_after_call", "lose_request", "lose_response"]
