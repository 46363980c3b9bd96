"""The keys that a proxy may drop from prefill's ``kv_transfer_params``."""

ADDED_KEYS = {
    "0.1.0": ("do_remote_prefill", "do_remote_decode", "room", "bootstrap"),
    "0.2.0": ("room_id",),
    "0.3.0": ("kv_tokens", "kv_media", "more_room_ids", "early_token"),
    "0.4.0 and 0.5.0": ("kv_adapter",),
    "0.6.0": ("kv_window_blocks", "more_kv_checksums"),
    "0.9.0": ("kv_digest",),
}
"""The keys that each release of kvpoll has added."""


def drops(params):
    """Return the sets of keys to drop: each one alone, and all that each release lacked."""
    key_sets = [{key} for key in params]
    lacking = set(params)
    for added in ADDED_KEYS.values():
        lacking = lacking.difference(added)
        if lacking not in key_sets:
            key_sets.append(lacking)
    return key_sets


def without(keys, params):
    """Return the parameters without these keys."""
    return {key: value for key, value in params.items() if key not in keys}
