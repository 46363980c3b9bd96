"""Timeouts for the clusters that wait until each of them has expired."""

SHORT_TIMEOUTS = {
    "bootstrap_timeout_s": 25,
    "waiting_timeout_s": 25,
    "admission_timeout_s": 12,
    "announced_timeout_s": 30,
    "tombstone_timeout_s": 35,
    "decode_tombstone_timeout_s": 5,
    "drain_timeout_s": 3,
    "register_slow_retry_s": 5,
}
"""They are shorter than those of the profile ``reference``, and expire in the same order."""
