"""Ranks of one engine that were given different epochs are served, or get a failure that names
both.
"""

from contextlib import ExitStack
from dataclasses import replace

import pytest
from support.endpoint_stage import LAYOUT, LIMIT_S, PROTOCOL, REFERENCE, over
from support.manual_clock import ManualClock
from support.waiting import until

from kvpoll.runtime import BootstrapServer, DecodeEndpoint, KVPoll, PrefillEndpoint, Settings
from kvpoll.statemachine.mapping import Sizes


def ranks(stack, kind, epochs, **more):
    size = len(epochs)
    layouts = [replace(LAYOUT, heads=4, tp_rank=tp, tp_size=size) for tp in range(size)]
    given = [
        Settings(
            each,
            sizes=Sizes(tp=size),
            tp=each.tp_rank,
            epoch=epoch,
            transport="tcp",
            skip_checks=["prompt"],
            **more,
        )
        for each, epoch in zip(layouts, epochs, strict=True)
    ]
    return [stack.enter_context(kind(each)) for each in given]


def publish(transfer, poll):
    if poll == KVPoll.WaitingForInput:
        transfer.publish([1])


def fail_together(targets):
    """Wait until one rank has failed, and abort the others with its cause, as ``RankGroup`` does."""
    until(lambda: any(each.failure for each in targets))
    cause = next(filter(None, (each.failure for each in targets)))
    for each in targets:
        each.abort(cause)


TWO = (100, 200)
FOUR = (200, 200, 100, 100)


@pytest.mark.parametrize(
    ("epochs", "first", "attempt", "name"),
    [  # every combination of any three of them
        (TWO, "prefill", None, ""),
        (TWO, "prefill", 0, "d"),
        (TWO, "decode", None, "d"),
        (TWO, "decode", 0, ""),
        (FOUR, "prefill", None, "d"),
        (FOUR, "prefill", 0, ""),
        (FOUR, "decode", None, ""),
        (FOUR, "decode", 0, "d"),
    ],
)
def test_decode_ranks_with_unequal_epochs_fail_at_once(epochs, first, attempt, name):
    with ManualClock() as clock, ExitStack() as stack:
        address = stack.enter_context(BootstrapServer(PROTOCOL, REFERENCE, port=0)).address
        [prefill] = ranks(stack, PrefillEndpoint, [1], bootstrap=address)
        decodes = ranks(stack, DecodeEndpoint, epochs, name=name)
        prefill.wait_registered(LIMIT_S)
        for room in (1, 2):
            source = prefill.admit(room, attempt) if first == "prefill" else None
            targets = [each.admit(room, address, attempt, on_poll=publish) for each in decodes]
            fail_together(targets)
            assert {each.wait(timeout_s=LIMIT_S) for each in targets} == {KVPoll.Failed}
            source = source or prefill.admit(room, attempt)
            clock.advance_until(lambda source=source: source.poll() == KVPoll.Failed)
            assert "epoch" in source.failure
            for each in targets:
                assert (
                    each.failure.startswith("epoch_conflict")
                    and "epoch 100" in each.failure
                    and "epoch 200" in each.failure
                )
            over(source, *targets)


@pytest.mark.parametrize("epochs", [(100, 200), (200, 100)])
def test_prefill_ranks_with_unequal_epochs_serve(epochs):
    with ExitStack() as stack:
        address = stack.enter_context(BootstrapServer(PROTOCOL, REFERENCE, port=0)).address
        prefills = ranks(stack, PrefillEndpoint, epochs, bootstrap=address)
        [decode] = ranks(stack, DecodeEndpoint, [1])
        sources, target = (
            [each.admit(1) for each in prefills],
            decode.admit(1, address, on_poll=publish),
        )
        for source in sources:
            source.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
            source.send([1], last=True)
        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Success


def test_the_same_room_is_served_once_decode_has_restarted_with_one_epoch():
    with ExitStack() as stack:
        address = stack.enter_context(BootstrapServer(PROTOCOL, REFERENCE, port=0)).address
        [prefill] = ranks(stack, PrefillEndpoint, [1], bootstrap=address)
        for epochs, wanted in (((100, 200), KVPoll.Failed), ((300, 300), KVPoll.Success)):
            with ExitStack() as running:
                source = prefill.admit(
                    1,
                    on_poll=lambda each, poll: (
                        poll == KVPoll.WaitingForInput and each.send([1], last=True)
                    ),
                )
                decodes = ranks(running, DecodeEndpoint, epochs, name="d")
                targets = [each.admit(1, address, on_poll=publish) for each in decodes]
                if wanted == KVPoll.Failed:
                    fail_together(targets)
                assert {each.wait(timeout_s=LIMIT_S) for each in (source, *targets)} == {wanted}, (
                    source.failure
                )
                over(source, *targets)
