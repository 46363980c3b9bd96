"""A request that is stuck says what it waits for, and what last went wrong."""

import pytest
from support.endpoint_stage import LAYOUT, LIMIT_S, SOON, Stage, over
from support.waiting import until

from kvpoll.harness.workers.ports import free_port
from kvpoll.runtime import (
    BootstrapServer,
    DecodeEndpoint,
    KVPoll,
    PrefillEndpoint,
    Settings,
    TransferError,
)


def test_decode_follows_a_bootstrap_server_that_is_missing_then_empty_and_then_ready():
    port = free_port()
    address = f"127.0.0.1:{port}"
    with (
        DecodeEndpoint(Settings(LAYOUT, numbers=SOON, skip_checks=["prompt"])) as decode,
        decode.admit(7, address) as target,
    ):
        until(lambda: "refuses" in target.describe())
        with pytest.raises(
            TransferError, match=f"the bootstrap server {address} refuses connections: start it"
        ):
            target.publish([1])
        with BootstrapServer(port=port):
            until(lambda: "has answered GET /route with 503" in target.describe())
            with PrefillEndpoint(Settings(LAYOUT, bootstrap=address)):
                target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
                assert (
                    target.describe()
                    == "7/0 is WaitingForInput, and waits for this engine to call publish"
                )


def test_a_prefill_without_a_bootstrap_server_names_it_when_a_request_times_out():
    address = f"127.0.0.1:{free_port()}"
    numbers = {"bootstrap_timeout_s": 0.2, "admission_timeout_s": 0.1}
    with PrefillEndpoint(Settings(LAYOUT, bootstrap=address, numbers=numbers)) as prefill:
        until(lambda: prefill.status().last_answer)
        with prefill.admit(7) as source:
            assert source.wait(timeout_s=LIMIT_S) == KVPoll.Failed
            assert source.failure.startswith(
                f"bootstrap_timeout: the bootstrap server {address} refuses connections"
            )


def test_a_healthy_request_names_its_next_step_and_no_problem():
    with Stage() as stage:
        source = stage.prefill.admit(7)
        assert (
            source.describe()
            == "7/0 is Bootstrapping, and waits for decode to admit room 7 and publish its pages"
        )
        target = stage.decode.admit(7, stage.address)
        target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
        target.publish([1])
        assert target.describe().endswith("to send the KV of room 7")
        source.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
        assert source.describe().endswith("this engine to call send(..., last=True)")
        computed = []
        source.send([1], last=True, after=lambda: bool(computed))
        assert source.describe().endswith("the event that was given as after=")
        computed.append(True)
        target.wait(timeout_s=LIMIT_S)
        assert target.describe() == "7/0 is Success"
        over(source, target)


def test_a_request_without_an_aux_row_says_so():
    with Stage() as stage:
        targets = [stage.decode.admit(room, stage.address) for room in range(1, LAYOUT.rows + 2)]
        for target in targets:
            target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
            target.publish([target.room])
        until(stage.decode.waiting_for_rows)
        assert "all aux rows of this rank are in use" in targets[-1].describe()
        over(*targets)
