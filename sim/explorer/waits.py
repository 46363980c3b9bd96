"""How long a rank waits before it gives something up.

The explorer has no time. A fault's duration matters to it only by which of these it outlasts.
"""

from __future__ import annotations

from typing import NamedTuple

from kvpoll.spec.protocol import Profile
from kvpoll.spec.timers import Limited
from kvpoll.statemachine import decisions
from kvpoll.statemachine.roles import Machines
from kvpoll.statemachine.states import Registration


class Patience(NamedTuple):
    """The shortest wait, in seconds, after which each of these can happen.

    * http_s: a call to a bootstrap server times out.
    * retries_s: a rank has used up its quick registrations, or its lookups for one request.
    * heartbeats_s: a silent peer counts as lost.
    * deadline_s: a deadline of a room passes.
    * request_s: one that fails a healthy request does.
    * tombstone_s: the record of an ended room expires.
    * longest_s: the longest deadline of a room passes.
    """

    http_s: float
    retries_s: float
    heartbeats_s: float
    deadline_s: float
    request_s: float
    tombstone_s: float
    longest_s: float


def _timers_s(profile: Profile, *limited: Limited) -> list[float]:
    """Return the durations of both sides' timers that limit one of these."""
    timers = [timer for role in profile.roles.values() for timer in role.timers.values()]
    return [profile.number(timer.lasts) for timer in timers if timer.limits in limited]


def patience_of(profile: Profile) -> Patience:
    """Return the waits of a profile."""
    return Patience(
        http_s=profile.number("http_timeout_s"),
        retries_s=min(_registering_s(profile), _looking_up_s(profile)),
        # The first heartbeat may be due at once.
        heartbeats_s=profile.silence_s - profile.number("heartbeat_interval_s"),
        deadline_s=min(_timers_s(profile, "request", "announcement", "writers", "nothing")),
        request_s=min(_timers_s(profile, "request")),
        tombstone_s=min(_timers_s(profile, "record")),
        longest_s=max(_timers_s(profile, "request", "writers")),
    )


def _registering_s(profile: Profile) -> float:
    """Return the shortest time from a rank's first registration to its last quick one."""
    total_s = 0.0
    for attempt in range(1, int(profile.number("register_attempts"))):
        delay_s, lowest_jitter, _ = decisions.register_delay(profile, attempt, exhausted=False)
        total_s += delay_s * lowest_jitter
    return total_s


def _looking_up_s(profile: Profile) -> float:
    """Return the shortest time from the first lookup of a request to its last."""
    limits = [profile.number(name) for name in ("topology_attempts", "topology_refused_attempts")]
    attempts = min(filter(None, limits), default=1)
    return (attempts - 1) * profile.number("topology_retry_s")


def stops_registering(machines: Machines, profile: Profile) -> bool:
    """Return whether a rank whose registrations all fail stops trying in the end."""
    registration, _ = machines.registration.step(Registration(), "Started")
    for _ in range(int(profile.number("register_attempts")) + 1):
        registration, actions = machines.registration.step(registration, "RegistrationFailed")
        if "ArmRetry" not in dict(actions):
            return True
        registration, actions = machines.registration.step(registration, "RetryDue")
        if "SendRegistration" not in dict(actions):
            return True
    return False
