"""Cases in which a room is used twice, or on the wrong DP rank.

Each use of a room is an *attempt*. Most cases run with both settings of ``COUNTING``: the engines
give their ranks the number of each attempt, or the ranks have to tell the attempts apart.

The times are chosen around these defaults of ``spec/protocol.toml``:

      1 s   a request waits this long for an aborted one to leave its room (reuse_wait_s)
     20 s   decode's tombstone expires, and decode forgets how the room's request has ended
    120 s   a request times out, unless the other side keeps it alive
    150 s   prefill's tombstone expires

Each public function is a family, and the private ones below it build its cases. A name ends with
the values of the loop variables.
"""

from itertools import product
from typing import NamedTuple

from support.scripted.cases import Case
from support.scripted.disturbances import crash, late_write
from support.scripted.legs import NO_RESULT, SUCCEEDS, decode_leg, prefill_leg
from support.scripted.topologies import COUNTING, SHAPES, TCP, TWO_DECODES, UNCOUNTED, settings_of

SETTINGS = settings_of(("pair", "dp by lookup"))

FIRST_ATTEMPTS = {
    "a success": [prefill_leg(by_s=0.4), decode_leg(by_s=0.4)],
    # One side aborts, while the other still waits for its pages.
    "decode's abort": [
        prefill_leg(fails="aborted", by_s=1.1, wait_s=9),
        decode_leg(fails="aborted", by_s=1.1, abort_at_s=1),
    ],
    "prefill's abort": [
        prefill_leg(fails="aborted", by_s=1.1, abort_at_s=1),
        decode_leg(fails="aborted", by_s=1.1, wait_s=9),
    ],
    # One side aborts before the other has admitted the request.
    "decode's early abort": [
        prefill_leg(fails="aborted", by_s=2.1, at_s=1),
        decode_leg(fails="aborted", abort_at_s=0.1),
    ],
    "prefill's early abort": [
        prefill_leg(fails="aborted", abort_at_s=0.1),
        decode_leg(fails="aborted", by_s=1.2, at_s=1),
    ],
    "two aborts": [
        prefill_leg(fails="aborted", abort_at_s=0),
        decode_leg(fails="aborted", abort_at_s=0),
    ],
}
"""The ways in which a first attempt that reaches both sides can end."""


class RetryTiming(NamedTuple):
    """How a retry proceeds, from the moment at which decode admits it.

    * prefill_lag_s: prefill admits it this much later, or earlier if it is negative.
    * decode_wait_s: how long decode waits for its pages.
    * computes_s: prefill computes the prompt at once, in this time; see ``Leg``.
    """

    prefill_lag_s: float
    decode_wait_s: float = 0
    computes_s: float | None = None


def _on_both_sides(**fields):
    """Return two equal legs, on P0 and D0."""
    return [prefill_leg(**fields), decode_leg(**fields)]


# -- retries after an attempt has ended on both sides


def retries():
    """A retry succeeds however the first attempt has ended, and a third one can be aborted."""
    times_s = (5, 60, 400)  # Both tombstones exist; only prefill's does; neither does.
    timings = (
        RetryTiming(prefill_lag_s=-1.5),
        RetryTiming(prefill_lag_s=1.5),
        RetryTiming(prefill_lag_s=0, decode_wait_s=130),  # This needs keep-alives.
    )
    for setting, history, at_s, timing in product(SETTINGS, FIRST_ATTEMPTS, times_s, timings):
        lag_s = timing.prefill_lag_s
        wait_s = timing.decode_wait_s
        succeeds_by_s = at_s + 2 + wait_s
        retry = [
            prefill_leg(attempt=1, at_s=at_s + lag_s, by_s=succeeds_by_s),
            decode_leg(attempt=1, at_s=at_s, by_s=succeeds_by_s, wait_s=wait_s),
        ]
        third = _aborted_third_attempt(succeeds_by_s, prefill_aborts=lag_s > 0)
        yield Case(
            f"retries after {history}, {at_s}, {lag_s}, {wait_s}, {setting}",
            [*FIRST_ATTEMPTS[history], *retry, *third],
            topology=SETTINGS[setting],
            silent_from_s=succeeds_by_s + 6,
        )


def _aborted_third_attempt(retry_ended_s, prefill_aborts):
    """Return legs that wait for their pages until one side aborts. Both must fail only then."""
    abort_s = retry_ended_s + 5
    fields = {
        "attempt": 2,
        "at_s": retry_ended_s + 3,
        "wait_s": 9,
        "fails": "aborted",
        "after_s": abort_s,
        "by_s": retry_ended_s + 5.1,
    }
    if prefill_aborts:
        return [prefill_leg(**fields, abort_at_s=abort_s), decode_leg(**fields)]
    return [prefill_leg(**fields), decode_leg(**fields, abort_at_s=abort_s)]


# -- retries that come before the first attempt is over, or that only one side knows to be retries


def hasty_retries():
    """The room is still in use when the retry comes, or one side knows of no earlier attempt."""
    for setting in COUNTING:
        # The retry comes at 1.1 s, and may wait a second. Only the shorter write lands by then.
        yield _retry_waits_for_a_write(setting, write_s=1.5, ends=SUCCEEDS, by_s=1.7)
        yield from _waiting_retry_is_given_up(setting, write_s=1.5)
        yield _retry_reaches_decode_during_a_write(setting)
        yield _retry_waits_for_a_write(setting, write_s=9.0, ends="room_in_use", by_s=2.2)
        yield from _waiting_retry_is_given_up(setting, write_s=9.0)
    for setting, decode_wait_s in product(COUNTING, (0, 9)):
        yield _prefill_gets_only_the_retry(setting, decode_wait_s)
        yield _retry_after_a_restart(setting, decode_wait_s, engine="P0")
        yield _retry_after_a_restart(setting, decode_wait_s, engine="D0")


def _around_a_late_write(name, retry, setting, write_s):
    """Return a case in which decode aborts at 1 s, during a write that takes ``write_s``.

    The room stays in use until that write has landed. Whatever happens to the retry, a third
    attempt must succeed afterwards.
    """
    first = [
        prefill_leg(fails="aborted", by_s=1.1, free_by_s=10),
        decode_leg(fails="aborted", by_s=1.1, free_by_s=10, abort_at_s=1),
    ]
    third = _on_both_sides(attempt=2, at_s=15, by_s=15.2)
    return Case(
        f"{name}, {setting}",
        [*first, *retry, *third],
        topology=COUNTING[setting],
        faults=[late_write(late_s=write_s)],
    )


def _retry_waits_for_a_write(setting, write_s, ends, by_s):
    retry = _on_both_sides(attempt=1, at_s=1.1, ends=ends, by_s=by_s)
    name = f"a retry waits for a write of {write_s} s"
    return _around_a_late_write(name, retry, setting, write_s)


def _waiting_retry_is_given_up(setting, write_s):
    """Both engines abort or release the retry while it waits for the room."""
    for releases in (False, True):
        retry = _on_both_sides(
            attempt=1,
            at_s=1.1,
            abort_at_s=1.2,
            releases=releases,
            fails="aborted|released|room_in_use",
            by_s=1.3,
        )
        name = f"a waiting retry is given up, {write_s}, {releases}"
        yield _around_a_late_write(name, retry, setting, write_s)


def _retry_reaches_decode_during_a_write(setting):
    """Over tcp, decode refuses the aborted write and is done at once. Prefill waits for its end."""
    legs = [
        prefill_leg(fails="aborted", free_by_s=2),
        decode_leg(fails="aborted", abort_at_s=0.1),
        prefill_leg(attempt=1, at_s=1.3, by_s=1.9),
        decode_leg(attempt=1, at_s=1.2, by_s=1.9),
    ]
    return Case(
        f"decode's retry comes before prefill is done, {setting}",
        legs,
        topology=COUNTING[setting] | TCP,
        faults=[late_write(late_s=0.6)],
    )


def _prefill_gets_only_the_retry(setting, decode_wait_s):
    """Decode's abort of the first attempt must not end the retry, which is prefill's first leg."""
    legs = [
        decode_leg(fails="aborted", abort_at_s=0.1),
        prefill_leg(attempt=1, at_s=3, by_s=12.3),
        decode_leg(attempt=1, at_s=3.1, by_s=12.3, wait_s=decode_wait_s),
    ]
    name = f"prefill gets only the retry, wait {decode_wait_s}, {setting}"
    return Case(name, legs, topology=COUNTING[setting])


def _retry_after_a_restart(setting, decode_wait_s, engine):
    """The restarted engine has forgotten the first attempt, and the other has its tombstone."""
    legs = [
        prefill_leg(),
        decode_leg(),
        prefill_leg(attempt=1, at_s=9, by_s=18.3),
        decode_leg(attempt=1, at_s=9.1, by_s=18.3, wait_s=decode_wait_s),
    ]
    return Case(
        f"a retry after {engine} has restarted, wait {decode_wait_s}, {setting}",
        legs,
        topology=COUNTING[setting],
        faults=[crash(engine, at_s=1, for_s=1)],
    )


# -- retries after attempts that have reached only one side

ONE_SIDED_ATTEMPTS = {
    "prefill's abort": [prefill_leg(fails="aborted", abort_at_s=0.1)],
    "prefill's refusal": [prefill_leg(ends=NO_RESULT, declines="not_served")],
    "decode's abort": [decode_leg(fails="aborted", abort_at_s=0.1)],
    "decode's refusal": [decode_leg(ends=NO_RESULT, declines="declined")],
    "two aborts of decode": [
        decode_leg(fails="aborted", abort_at_s=0.1),
        decode_leg(attempt=1, at_s=1, abort_at_s=1.1, fails="aborted", by_s=1.2),
    ],
    "two aborts of prefill": [
        prefill_leg(fails="aborted", abort_at_s=0.1),
        prefill_leg(attempt=1, at_s=1, abort_at_s=1.1, fails="aborted", by_s=1.2),
    ],
}
"""Each leg is an attempt of its own."""


def one_sided_attempts():
    """A retry succeeds, although the two sides have seen different numbers of attempts.

    The engines give no attempt numbers. The retry goes to the same decode engine, or to another.
    """
    times_s = (5, 400)  # The tombstone exists; it has expired.
    timings = (
        RetryTiming(prefill_lag_s=-0.2),
        RetryTiming(prefill_lag_s=0.2),
        RetryTiming(prefill_lag_s=-0.2, decode_wait_s=9),
        RetryTiming(prefill_lag_s=0.7, decode_wait_s=9),
        RetryTiming(prefill_lag_s=-3, computes_s=2.5),
    )
    for history, engine, at_s, timing in product(
        ONE_SIDED_ATTEMPTS, ("D0", "D1"), times_s, timings
    ):
        earlier = ONE_SIDED_ATTEMPTS[history]
        attempt = len(earlier)
        lag_s = timing.prefill_lag_s
        wait_s = timing.decode_wait_s
        by_s = at_s + wait_s + 0.5
        retry = [
            prefill_leg(
                attempt=attempt, at_s=at_s + lag_s, by_s=by_s, computes_s=timing.computes_s
            ),
            decode_leg(engine, attempt=attempt, at_s=at_s, by_s=by_s, wait_s=wait_s),
        ]
        yield Case(
            f"a retry on {engine} after only {history}, {at_s}, {lag_s}, {wait_s}",
            [*earlier, *retry],
            topology=TWO_DECODES | UNCOUNTED,
            silent_from_s=at_s + 10,
        )


# -- legs that arrive after their attempt has ended, or has been replaced


def late_legs():
    """A leg that comes too late fails, and does not disturb the attempt that has replaced it."""
    yield _decode_leg_after_the_tombstone()
    yield _retry_with_a_short_reuse_wait()
    yield from _decode_leg_of_an_older_attempt()
    yield _newer_attempt_takes_over()
    yield _prefill_leg_after_the_tombstone()
    for setting in COUNTING:
        yield from _decode_leg_after_prefills_abort(setting)


def _decode_leg_after_the_tombstone():
    """The leg still fails at once, and does not wait for a timeout."""
    legs = [
        prefill_leg(fails="aborted", abort_at_s=0.1),
        decode_leg(at_s=200, fails="aborted", by_s=200.1),
    ]
    return Case("decode's numbered leg comes after the tombstone", legs)


def _retry_with_a_short_reuse_wait():
    """Prefill learns within 0.1 s that its leg is a retry, although decode has no pages yet."""
    legs = [
        decode_leg(fails="aborted", abort_at_s=0.1),
        prefill_leg(attempt=1, at_s=3, by_s=12.3),
        decode_leg(attempt=1, at_s=3, by_s=12.3, wait_s=9),
    ]
    return Case(
        "a retry without memory is confirmed in time",
        legs,
        topology=UNCOUNTED,
        values={"reuse_wait_s": 0.1},
    )


def _decode_leg_of_an_older_attempt():
    """D1's leg of attempt 0 fails at once, and leaves attempt 1 alone."""
    # It comes before prefill has admitted attempt 1, between its chunks, or after its success.
    for at_s in (1, 3, 9):
        legs = [
            prefill_leg(attempt=1, at_s=2, gap_s=3, by_s=5.2),
            decode_leg("D0", attempt=1, by_s=5.2),
            decode_leg("D1", attempt=0, at_s=at_s, fails="room_.*", by_s=at_s + 0.1),
        ]
        name = f"decode's leg of an older attempt comes at {at_s} s"
        yield Case(name, legs, topology=TWO_DECODES)


def _newer_attempt_takes_over():
    """Prefill has only D0's message about attempt 0, which must not keep attempt 1 out."""
    legs = [
        decode_leg("D0", attempt=0, fails="room_.*|never_opened|.*_timeout", by_s=131),
        decode_leg("D1", attempt=1, at_s=1, by_s=2.2),
        prefill_leg(attempt=1, at_s=2, by_s=2.2),
    ]
    return Case("a newer attempt takes over an announced room", legs, topology=TWO_DECODES)


def _prefill_leg_after_the_tombstone():
    """The leg still fails at once, and does not wait for a timeout."""
    legs = [
        decode_leg(fails="aborted", abort_at_s=0.1),
        prefill_leg(at_s=400, fails="room_in_use|aborted", by_s=400.1),
    ]
    return Case("prefill's leg comes after the tombstone", legs)


def _decode_leg_after_prefills_abort(setting):
    """Decode learns of the abort at once, whether or not prefill had computed the prompt."""
    topology = COUNTING[setting]
    legs = [
        prefill_leg(computes_s=0.5, abort_at_s=1, fails="aborted", by_s=1.1),
        decode_leg(at_s=5, fails="aborted", by_s=5.1),
    ]
    yield Case(f"decode comes for a prompt that was given up, {setting}", legs, topology=topology)
    legs = [
        prefill_leg(abort_at_s=1, fails="aborted", by_s=1.1),
        decode_leg(at_s=1.2, fails="aborted", by_s=1.3),
    ]
    yield Case(f"decode comes just after prefill's abort, {setting}", legs, topology=topology)


# -- a second request, or a second decode engine, for a room that is taken

SLOW_REQUEST = [prefill_leg(gap_s=20, by_s=20.4), decode_leg(by_s=20.4)]
"""It holds its room for 20 s, and must succeed whatever else asks for that room."""

COMPUTED_PROMPT = prefill_leg(computes_s=0.5, gap_s=3, by_s=9.3)
"""Prefill has computed the prompt before any decode engine asks for it."""


def duplicates():
    """The request that has a room keeps it, and the one that comes second fails."""
    yield from _duplicate_of_a_running_request()
    yield _duplicate_on_another_dp_rank()
    yield from _second_decode_wants_a_computed_prompt()
    yield from _second_decode_declines_a_computed_prompt()
    yield from _computed_prompt_is_forgotten()


def _duplicate_of_a_running_request():
    """The duplicate fails on both sides. Once the room is free, another request succeeds in it."""
    for setting, engine, prefill_lag_s in product(COUNTING, ("D0", "D1"), (-0.5, 0.5)):
        duplicate = [
            prefill_leg(attempt=1, at_s=2 + prefill_lag_s, fails="room_in_use", by_s=3),
            decode_leg(engine, attempt=1, at_s=2, fails="room_in_use", by_s=3),
        ]
        afterwards = [
            prefill_leg(attempt=2, at_s=30 + prefill_lag_s, by_s=31),
            decode_leg(attempt=2, at_s=30, by_s=31),
        ]
        yield Case(
            f"a duplicate on {engine}, {prefill_lag_s}, {setting}",
            [*SLOW_REQUEST, *duplicate, *afterwards],
            topology=COUNTING[setting] | TWO_DECODES,
        )


def _duplicate_on_another_dp_rank():
    """The duplicate fails too on a prefill rank that does not have the first request."""
    duplicate = [
        prefill_leg(attempt=1, dp=1, at_s=2, fails="room_in_use", by_s=3),
        decode_leg(attempt=1, at_s=2, fails="room_in_use", by_s=3),
    ]
    return Case(
        "a duplicate on another DP rank",
        [*SLOW_REQUEST, *duplicate],
        topology=SETTINGS["dp by lookup, uncounted"],
    )


# In the next two, D1's leg ends while prefill goes on with D0's leg of the same attempt. That is
# intended, but it violates L2, which requires a failure to reach the other side.


def _second_decode_wants_a_computed_prompt():
    """D0 has asked first, and gets the KV. D1 asks during that transfer, or after it."""
    for at_s, wait_s in product((2, 9), (0, 50)):
        legs = [
            COMPUTED_PROMPT,
            decode_leg("D0", at_s=1, by_s=4.2),
            decode_leg("D1", at_s=at_s, wait_s=wait_s, fails="room_in_use", by_s=at_s + 1),
        ]
        name = f"a second decode wants a computed prompt, {at_s}, {wait_s}"
        yield Case(name, legs, topology=TWO_DECODES | UNCOUNTED, breaks=["L2"])


def _second_decode_declines_a_computed_prompt():
    """D1's refusal does not end D0's request, whether or not D0 has published its pages."""
    for wait_s in (0, 5):
        legs = [
            COMPUTED_PROMPT,
            decode_leg("D0", at_s=1, wait_s=wait_s, by_s=9.3),
            decode_leg("D1", at_s=3, declines="declined", ends=NO_RESULT),
        ]
        name = f"a second decode declines a computed prompt, {wait_s}"
        yield Case(name, legs, topology=TWO_DECODES | UNCOUNTED, breaks=["L2"])


def _computed_prompt_is_forgotten():
    """Prefill has aborted the prompt long ago. Decode fails within a second, even without pages."""
    for setting, wait_s in product(COUNTING, (0, 50)):
        legs = [
            prefill_leg(computes_s=0.5, abort_at_s=1, fails="aborted", by_s=1.1),
            decode_leg(at_s=200, wait_s=wait_s, fails="aborted", by_s=201),
        ]
        name = f"decode comes after prefill's tombstone, wait {wait_s}, {setting}"
        yield Case(name, legs, topology=COUNTING[setting])


# -- requests on a DP rank other than the one that their room implies


def wrong_dp_ranks():
    """Decode finds the DP rank that has the request, or both sides fail with "dp_conflict"."""
    yield from _request_on_the_wrong_dp_rank()
    yield from _router_names_a_dp_rank()
    yield from _retry_on_another_dp_rank()


def _request_on_the_wrong_dp_rank():
    """The room implies DP rank 0, where decode looks for it, but rank 1 gets the request.

    Both sides fail soon after the later one has admitted it. A request in another room succeeds.
    """
    decode_at_s = 1
    for setting, prefill_at_s, wait_s, tp in product(COUNTING, (0, 4), (0, 50), (1, 2)):
        both_admitted_s = max(prefill_at_s, decode_at_s)
        misrouted = [
            prefill_leg(dp=1, at_s=prefill_at_s, fails="dp_conflict", by_s=prefill_at_s + 0.1),
            decode_leg(
                at_s=decode_at_s, wait_s=wait_s, fails="dp_conflict", by_s=both_admitted_s + 1.6
            ),
        ]
        unrelated = [decode_leg(room=2, by_s=9.2), prefill_leg(room=2, at_s=9, by_s=9.2)]
        yield Case(
            f"the wrong DP rank gets a request, {prefill_at_s}, {wait_s}, {tp}, {setting}",
            [*misrouted, *unrelated],
            topology={"prefill": {"dp": 2, "tp": tp}} | COUNTING[setting],
            max_sent={"POST": 45},
            silent_from_s=135,
        )


def _router_names_a_dp_rank():
    """A named rank takes precedence over the room, and decode does not have to look it up."""
    yield Case("a prefill without DP ignores the named rank", _on_both_sides(named_dp=3))
    for shape in ("dp by room", "dp by lookup"):
        yield Case(
            f"the router names a DP rank, {shape}",
            [prefill_leg(dp=1, named_dp=1), decode_leg(named_dp=1)],
            topology=SHAPES[shape],
            max_sent={"POST /query": 0},
        )


def _retry_on_another_dp_rank():
    """Decode looks for the retry a second before prefill has it, and must not use the old rank."""
    for setting in COUNTING:
        retry = [
            decode_leg(attempt=1, at_s=5, by_s=6.4),
            prefill_leg(attempt=1, dp=1, at_s=6, by_s=6.4),
        ]
        yield Case(
            f"a retry runs on another DP rank, {setting}",
            [*_on_both_sides(by_s=0.4), *retry],
            topology=SHAPES["dp by lookup"] | COUNTING[setting],
        )


FAMILIES = (retries, hasty_retries, one_sided_attempts, late_legs, duplicates, wrong_dp_ranks)
