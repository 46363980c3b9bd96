"""States what is proved of each table, and what is assumed of the code around it.

``claim`` has the form of a claim, and ``rooms`` what ``sender`` and ``receiver`` share, above all
the meaning of prefill's messages. ``registry`` is about the bootstrap server.
"""

from typing import Final

from kvpoll.proof.claims.claim import Claim
from kvpoll.proof.claims.receiver import ReceiverClaim
from kvpoll.proof.claims.registry import RegistryClaim
from kvpoll.proof.claims.sender import SenderClaim

CLAIMS: Final[dict[str, Claim]] = {
    claim.role: claim for claim in (SenderClaim(), ReceiverClaim(), RegistryClaim())
}
"""The claim of each role. A claim comes after those that it relies on."""
