"""A peer whose data path drops packets, beside a healthy one, on every transport. Needs nftables.

No test measures time. The healthy peer's requests must end while those of the sick one still wait.
"""

import time

import pytest
from support.fleet import MIDWAY, ONE_HOST, TRANSPORTS, Fleet
from support.host_engine import LAYOUT
from support.host_soak import settled, until
from support.markers import in_ci

pytestmark = pytest.mark.engines

FAULTS = {
    "connecting": "",
    "connected": "",
    "writing": MIDWAY,
    "large packets": "meta length > 300",
}
"""When the data path is cut, and which packets are dropped. With large ones only, a connection is
still accepted.
"""

CASES = [
    (each, fault)
    for each in TRANSPORTS
    for fault in FAULTS
    if each != "shm" or fault == "connecting"
]
SICK_PAGES = 42
"""A request for each aux row of the sick peer leaves 32 of prefill's 2,048 pages."""


@pytest.mark.parametrize(
    ("transport", "fault"), in_ci(CASES, ("nixl", "connecting"), ("mooncake", "connecting"))
)
def test_a_sick_decode_delays_no_other_and_is_served_again_after_the_repair(transport, fault):
    with Fleet(transport) as fleet:
        prefill = fleet.add("prefill")
        healthy, sick = fleet.add("decode", prefill), fleet.add("decode", prefill)
        fleet.serve(prefill, healthy)
        if fault in ("connected", "writing"):
            fleet.serve(prefill, sick)
            time.sleep(1)  # after which NIXL and Mooncake test the connection first
        fleet.cut_data_path(sick, FAULTS[fault])
        stuck = fleet.admit(prefill, sick, LAYOUT.rows, SICK_PAGES)
        until(
            lambda: len(stuck) - fleet.outcomes(sick, stuck).total() == prefill.call("counts")[0],
            "all writes",
        )
        time.sleep(0.5)
        before = fleet.outcomes(sick, stuck)
        assert before.keys() <= {"ok"} and before["ok"] <= 2 * (fault == "writing")
        fleet.serve(prefill, healthy, 20, 30)
        assert fleet.outcomes(sick, stuck) == before and prefill.call("health")["ok"]

        prefill.call("set_limits", {"LIMIT_S": 1.0, "LOST_AFTER_S": 2.0})
        stuck += fleet.admit(prefill, sick, LAYOUT.rows, SICK_PAGES)
        fleet.serve(prefill, healthy, 5, 30)
        assert fleet.finish(sick, stuck) - before == {"transfer_error": len(stuck) - before["ok"]}
        assert any("has not answered on its data path" in fleet.ended[room] for room in stuck)
        assert prefill.call("health")["ok"] and healthy.call("health")["ok"]

        fleet.repair(sick)
        until(
            lambda: fleet.finish(sick, fleet.admit(prefill, sick))["ok"],
            "a write to the unreachable peer arriving",
        )
        prefill.call("set_limits", {"LIMIT_S": 30.0, "LOST_AFTER_S": 60.0})
        fleet.serve(prefill, sick, 3)
        settled(prefill, healthy, sick)


@pytest.mark.long
@pytest.mark.parametrize("transport", [each for each in TRANSPORTS if each not in ONE_HOST])
def test_a_sick_prefill_delays_no_other(transport):
    with Fleet(transport) as fleet:
        healthy, sick = fleet.add("prefill"), fleet.add("prefill")
        decode = fleet.add("decode", healthy)
        fleet.serve(healthy, decode)
        fleet.cut_data_path(sick)
        stuck = fleet.admit(sick, decode, LAYOUT.rows - 1, SICK_PAGES)
        until(lambda: sick.call("counts")[0] or fleet.outcomes(decode, stuck), "a write")
        time.sleep(0.5)
        fleet.serve(healthy, decode, 20, 30)
        assert fleet.outcomes(decode, stuck).keys() <= {"ok"} and decode.call("health")["ok"]
        assert sick.has_dropped()


@pytest.mark.long
def test_a_prefill_is_not_ok_while_one_peer_blocks_a_call_into_nixl():
    """The user's setting replaces kvpoll's, so UCX connects with a blocking call that all peers
    wait for.
    """
    options = {"parameters": {"engine_config": "TLS=tcp,TCP_CONN_NB=n"}}
    with Fleet("nixl", options=options) as fleet:
        prefill = fleet.add("prefill")
        healthy = fleet.add("decode", prefill)
        sick = fleet.add("decode", prefill)
        fleet.serve(prefill, healthy)
        fleet.cut_data_path(sick)
        fleet.admit(prefill, sick)
        until(lambda: not prefill.call("health")["ok"], "the blocked call being noticed")
        assert prefill.call("health")["obstacles"] == ["a call into NIXL has not returned for 10 s"]
        fleet.repair(sick)
        until(lambda: prefill.call("health")["ok"], "the end of the call")
        fleet.serve(prefill, healthy)


@pytest.mark.long
@pytest.mark.parametrize("transport", TRANSPORTS)
def test_aborted_requests_do_not_wait_for_a_connection_to_get_their_pages_back(transport):
    with Fleet(transport) as fleet:
        prefill = fleet.add("prefill")
        sick = fleet.add("decode", prefill)
        fleet.cut_data_path(sick)
        *aborted, last = fleet.admit(prefill, sick, 5, 400)
        until(lambda: prefill.call("counts")[0] == 5, "all writes")
        time.sleep(0.5)
        sick.call("abort", aborted)
        until(lambda: prefill.call("account")["held"] <= 400, "the pages of the aborted requests")
        assert not fleet.outcomes(sick, [last])


@pytest.mark.parametrize("side", in_ci(["prefill", "decode"], "prefill"))
@pytest.mark.parametrize(
    "transport", in_ci([each for each in TRANSPORTS if each not in ONE_HOST], "tcp")
)
def test_a_rank_whose_data_path_fails_with_every_peer_is_not_ok_and_its_peers_are(transport, side):
    with Fleet(transport, LIMIT_S=1.0) as fleet:
        prefills = [fleet.add("prefill") for _ in range(1 if side == "prefill" else 2)]
        decodes = [fleet.add("decode", prefills[0]) for _ in range(3 - len(prefills))]
        (sick,), others = (prefills, decodes) if side == "prefill" else (decodes, prefills)
        pairs = [(prefill, decode) for prefill in prefills for decode in decodes]
        fleet.cut_data_path(sick)
        for (prefill, decode), is_ok in zip(pairs, (True, False), strict=True):
            assert fleet.finish(decode, fleet.admit(prefill, decode)) == {"transfer_error": 1}
            assert sick.call("health")["ok"] == is_ok and all(
                each.call("health")["ok"] for each in others
            )
        assert "all 2 peer engines" in sick.call("health")["obstacles"][0]
        for each in prefills:
            each.call("set_limits", {"LIMIT_S": 30.0})
        fleet.repair(sick)
        fleet.serve(*pairs[0])
        assert sick.call("health")["ok"]
