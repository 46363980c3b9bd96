"""Proves that the protocol is safe, and neither hangs nor leaks, for any number of ranks.

    from kvpoll.proof import prove

    result = prove(defects=["my-change.toml"])
    assert result.is_proved, str(result)

The shipped interpreter and guards run unchanged, on values that stand for any count or any set of
ranks. There is no second model of the protocol. docs/verification.md states what is covered.

Read in this order:

``steps`` calls the interpreter.
``claims`` states what must hold and what is assumed, in plain Python.
``symbolic`` runs such Python for all values at once, with Z3.
``induction`` infers an invariant for a claim, and checks every step from it.
``fairness`` finds the endless runs that are hangs or leaks.
``counterexamples`` searches the concrete code for what the induction could not exclude.
``verdicts`` combines those for one claim, and ``unused_rows`` finds the rows that took no part.
``scope`` finds the parts of a profile that the proof cannot cover.
``api`` combines all claims into ``results``.
"""

from kvpoll.proof.api import prove
from kvpoll.proof.results import ProofResult, PropertyResult

__all__ = ["ProofResult", "PropertyResult", "prove"]
