"""The results of one round."""

from typing import NamedTuple


class RankFigures(NamedTuple):
    """What ``fleet_ranks`` measures on kvpoll's endpoints.

    * failing_turn_ms, quarantining_turn_ms: decode's longest protocol turn after prefill is killed.
      In the first, 16,000 requests fail. In the second, 500 are quarantined.
    * lookup_one_ms, lookup_ten_ms: how long decode waits for a request's DP rank, with one prefill
      engine and with ten.
    * prefill_peak_mib, decode_peak_mib: the extra memory for a prompt of a million tokens.
    """

    failing_turn_ms: float
    quarantining_turn_ms: float
    lookup_one_ms: float
    lookup_ten_ms: float
    prefill_peak_mib: float
    decode_peak_mib: float


class SchedulerFigures(NamedTuple):
    """The time of SGLang's scheduler, which ``fleet_sglang`` measures for each backend.

    * prefill_ms, decode_ms: for one request of 128k tokens at page size 1.
    * step_ms: for one step of TP8 x PP4 with 4,000 open requests.
    """

    prefill_ms: float
    decode_ms: float
    step_ms: float
