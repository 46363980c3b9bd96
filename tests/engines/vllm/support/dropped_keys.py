"""The keys that a proxy may drop from prefill's ``kv_transfer_params``."""

KNOWN_KEYS = (
    ("do_remote_prefill", "do_remote_decode", "room", "bootstrap"),
    ("room_id",),
    ("kv_tokens", "kv_media", "more_room_ids", "early_token"),
    ("kv_adapter",),
    ("more_kv_checksums",),
    ("kv_digest",),
)
"""A proxy that lists the keys which it passes on may know only the first of these groups."""


def drops(params):
    """Return the sets of keys to drop: each one alone, and all that each such proxy lacks."""
    key_sets = [{key} for key in params]
    lacking = set(params)
    for known in KNOWN_KEYS:
        lacking = lacking.difference(known)
        if lacking not in key_sets:
            key_sets.append(lacking)
    return key_sets


def without(keys, params):
    """Return the parameters without these keys."""
    return {key: value for key, value in params.items() if key not in keys}
