"""States what is proved of each part of the protocol, and what is assumed of the code around it.

Read in this order:

``claim`` has the form of a claim.
``rooms``, ``sender`` and ``receiver``: no room is unsafe. ``rooms`` has what both sides share,
above all the meaning of prefill's messages. ``exchanges`` has the order in which they are answered.
``declared`` extends both to the words of a user's defect.
``progress``, ``sender_progress`` and ``receiver_progress``: no room hangs or leaks.
``receipts``: decode accepts only its own KV.
``registry``, ``registration`` and ``lookup``: decode finds prefill's ranks.
``group`` and ``pipeline``: all ranks decide alike. ``ring`` replaces the last for SGLang's schemes.
"""

from typing import Final

from kvpoll.proof.claims.claim import Claim
from kvpoll.proof.claims.group import GroupClaim
from kvpoll.proof.claims.lookup import LookupClaim
from kvpoll.proof.claims.pipeline import PipelineClaim
from kvpoll.proof.claims.receipts import ReceiptClaim
from kvpoll.proof.claims.receiver import ReceiverClaim
from kvpoll.proof.claims.receiver_progress import ReceiverProgressClaim
from kvpoll.proof.claims.registration import RegistrationClaim
from kvpoll.proof.claims.registry import RegistryClaim
from kvpoll.proof.claims.ring import RingClaim
from kvpoll.proof.claims.sender import SenderClaim
from kvpoll.proof.claims.sender_progress import SenderProgressClaim
from kvpoll.spec.protocol import Profile
from kvpoll.statemachine.decisions import stage0_decides_by_id

CLAIMS: Final[tuple[type[Claim], ...]] = (
    SenderClaim,
    SenderProgressClaim,
    ReceiverClaim,
    ReceiverProgressClaim,
    ReceiptClaim,
    RegistryClaim,
    RegistrationClaim,
    LookupClaim,
    GroupClaim,
    PipelineClaim,
)
"""The claims of the reference. Each comes after those that it relies on."""


def claims_of(profile: Profile) -> list[Claim]:
    """Return the claims about the code that a profile runs."""
    pipeline = PipelineClaim if stage0_decides_by_id(profile) else RingClaim
    kinds = [pipeline if kind is PipelineClaim else kind for kind in CLAIMS]
    return [kind(profile) for kind in kinds]
