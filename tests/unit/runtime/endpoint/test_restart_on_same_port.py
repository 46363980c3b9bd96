"""A prefill rank that restarts on the same control port receives what decode meant for its
predecessor.
"""

from msgspec.structs import replace
from support.endpoint_stage import LIMIT_S, Stage

from kvpoll.runtime import KVPoll
from kvpoll.runtime.control.messages import Metadata


def test_pages_for_the_predecessor_do_not_blame_the_layout(monkeypatch) -> None:
    """Decode sends only the digest of a layout that the predecessor knew, and that was read as a
    damaged layout.
    """
    with Stage(transport="tcp") as stage:
        stage.served()
        plane = stage.decode.host.plane
        send = plane.send

        def send_to_predecessor(endpoint, node, epoch, message, *more, **named):
            if isinstance(message, Metadata):
                message = replace(
                    message, incarnation=message.incarnation._replace(epoch=stage.prefill.epoch - 1)
                )
            return send(endpoint, node, epoch, message, *more, **named)

        monkeypatch.setattr(plane, "send", send_to_predecessor)
        source, target = stage.admit()
        with source, target:
            assert target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
            target.publish([0])
            assert target.wait(timeout_s=LIMIT_S) == source.wait(timeout_s=LIMIT_S) == KVPoll.Failed
            assert target.failure == source.failure == "prefill_lost"
