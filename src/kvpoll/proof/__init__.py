"""Proves the protocol's tables safe for any number of ranks, writes and faults, in any order.

    from kvpoll.proof import prove

    result = prove(defects=["my-change.toml"])
    assert result.is_proved, str(result)

The shipped interpreter and guards run unchanged, on values that stand for any count or any set of
ranks. There is no second model of the protocol. docs/verification.md states what is covered.

Read in this order:

``steps`` calls the interpreter.
``claims`` states what must hold and what is assumed, in plain Python.
``symbolic`` runs such Python for all values at once, with Z3.
``induction`` infers an invariant of a table, and checks every step from it.
``counterexamples`` searches the concrete machine for what the induction could not exclude.
``scope`` finds the parts of a profile that a proof of tables cannot cover.
``api`` combines them into ``results``.
"""

from kvpoll.proof.api import prove
from kvpoll.proof.results import ProofResult, PropertyResult

__all__ = ["ProofResult", "PropertyResult", "prove"]
