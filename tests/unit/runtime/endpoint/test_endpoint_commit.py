"""``commit`` and ``abort`` exclude each other, also when two threads call them at once."""

from support.endpoint_stage import LIMIT_S, Stage, over

from kvpoll.runtime import KVPoll


def test_an_abort_that_a_commit_overtakes_frees_no_pages(monkeypatch):
    with Stage() as stage:
        source, target = stage.ready((0, 1))
        source.send([0, 1], last=True)
        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Success
        delayed_calls = []

        class Cancelled(Exception):
            def __str__(self):
                # This runs inside abort. It stands for a thread that commits at that moment,
                # and loses the CPU just before it tells the rank.
                with monkeypatch.context() as patch:
                    patch.setattr(
                        stage.decode.client, "do", lambda *call: delayed_calls.append(call)
                    )
                    target.commit()
                return ""

        target.abort(Cancelled())
        [commit] = delayed_calls
        stage.decode.do(*commit)
        stage.decode.status()
        assert not target.has_returned_pages and target.aux() is not None
        over(source, target)
