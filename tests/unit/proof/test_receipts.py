"""The proof of the check from end to end rejects each way to weaken or to overdo that check."""

import pytest
from unit.proof.verdicts import REFERENCE, violated_by

from kvpoll.proof.claims.receipts import ReceiptClaim
from kvpoll.statemachine.decode import receipts

compare = receipts.compare


def only_the_first_writer(publication, receipt):
    """Release 0.9.0 compared one writer's digest. Without ``digest_bytes``, no other is compared."""
    publication, problem = compare(publication, receipt)
    return publication._replace(digest_bytes=0), problem


def trusts_a_writer_without_digest(publication, receipt):
    return compare(publication, receipt) if receipt.digest else (publication, None)


def forgets_the_first_digest(publication, receipt):
    after, problem = compare(publication, receipt)
    return after._replace(digest=publication.digest), problem


def needs_an_expected_digest(publication, receipt):
    return (
        compare(publication, receipt)
        if publication.digest
        else (publication, receipts.WRONG_PROMPT)
    )


@pytest.mark.parametrize(
    ("name", "replacement", "violated"),
    [
        ("is_for", lambda publication, receipt: True, "own-pages"),
        ("compare", only_the_first_writer, "own-prompt"),
        ("compare", trusts_a_writer_without_digest, "own-prompt"),
        ("compare", forgets_the_first_digest, "own-prompt"),
        ("compare", needs_an_expected_digest, "accepts-own"),
    ],
)
def test_a_wrong_check_has_a_counterexample(name, replacement, violated, monkeypatch):
    monkeypatch.setattr(receipts, name, replacement)
    assert violated in violated_by(ReceiptClaim, REFERENCE)
