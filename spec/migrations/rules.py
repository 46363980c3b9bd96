"""Maps the rules of the first release to defects. Stored profile labels and scenarios name them.

All other rules kept their names and values, as decisions, timeouts and limits.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from kvpoll.spec.source import BadInput, nearest

RULES: Final[dict[str, dict[str, str | None]]] = {
    "clear_leaves": {"tombstone": None, "nothing": "cleared-rooms-are-forgotten"},
    "decode_bootstrap_deadline": {"armed": None, "none": "no-deadline-before-metadata"},
    "decode_failure_notice": {"looks_on": None, "known_ranks": "prefill-found-late-is-not-told"},
    "dp_rank_notion": {"effective": None, "attention": "plain-replicas-are-rank-0"},
    "duplicate_room": {"rejected": None, "shared": "two-requests-share-a-room"},
    "early_abort": {"remembered": None, "forgotten": "early-abort-is-forgotten"},
    "early_destination": {"held": None, "opens_room": "early-metadata-opens-the-room"},
    "endpoint_patience": {"as_topology": None, "none": "endpoint-is-asked-for-once"},
    "liveness_probe": {"rank_epoch": None, "server_health": "only-the-server-is-probed"},
    "page_count": {"agreed": None, "unchecked": "page-count-is-unchecked"},
    "prefill_failure_notice": {
        "always": None,
        "transfer_errors_only": "prefill-failures-stay-on-prefill",
    },
    "prefill_transfer_deadline": {"armed": None, "none": "no-deadline-for-the-transfer"},
    "ready_means": {"distinct_ranks": None, "count_of_puts": "ready-after-enough-puts"},
    "register_exhausted": {
        "unhealthy_keep_trying": None,
        "continue_unregistered": "serves-unregistered",
    },
    "registration_watch": {"epoch": None, "none": "server-restart-is-unnoticed"},
    "release_requires_quiescence": {
        "proof": None,
        "proof_or_timeout": "pages-reused-after-timeout",
        "never": "pages-reused-at-once",
    },
    "resend_on_reconnect": {"yes": None, "no": "lost-messages-stay-lost"},
    "router_join": {"first_failure_cancels": None, "waits_for_both": "router-waits-for-both-legs"},
    "setup_failure": {"final": None, "overwritten": "set-up-overwrites-failed"},
    "source_release": {"proof": None, "at_once": "source-pages-reused-at-once"},
    "success_is_final": {"yes": None, "no": "abort-undoes-success"},
    "topology_patience": {"own": None, "shared": "topology-attempts-are-shared"},
}
"""Maps a rule and its value to the defect that they stand for, or to None for the reference."""

STILL_DECISIONS: Final = {
    "liveness_probe": ("rank_epoch", "server_health"),
    "page_count": ("agreed",),
}
"""These rules are decisions today, except with the values that are listed here."""

WAIVED: Final = {"routes-outlive-their-process": ("L4",)}
"""Releases accepted timeouts that break these limits beside the defect, which listed them then."""


def rules_among(values: Mapping[str, object]) -> dict[str, str]:
    """Return the entries that are rules of the first release, and not current settings."""
    rules = {}
    for name, value in values.items():
        is_decision = name in STILL_DECISIONS and value not in STILL_DECISIONS[name]
        if name in RULES and not is_decision:
            rules[name] = str(value)
    return rules


def defects_under(rule: str, value: str, defects: list[str]) -> list[str]:
    """Return the names of a profile's defects once a rule has this value. Raises BadInput."""
    if value not in RULES[rule]:
        raise BadInput(f"{rule} cannot be {value!r}{nearest(value, RULES[rule])}")
    wanted = RULES[rule][value]
    unwanted = set(RULES[rule].values()) - {wanted}
    kept = [name for name in defects if name not in unwanted]
    return kept if wanted is None or wanted in kept else [*kept, wanted]
