"""Of a commit and a close, whichever comes first decides who has the pages."""

import pytest
from support.endpoint_stage import LIMIT_S, Stage

from kvpoll.runtime import KVPoll, TransferError


def succeeded(stage):
    source, target = stage.ready()
    source.send(range(source.wanted), last=True, first_token=5)
    assert target.wait(timeout_s=LIMIT_S) == KVPoll.Success
    return target


def test_a_commit_after_close_is_refused():
    with Stage() as stage:
        target = succeeded(stage)
        stage.decode.close()
        with pytest.raises(TransferError, match="is closed"):
            target.commit()


def test_a_close_that_overtakes_an_accepted_commit_leaves_its_pages(monkeypatch):
    with Stage() as stage:
        target = succeeded(stage)
        post = target._call_rank

        def close_first(*arguments):
            stage.decode.close()
            post(*arguments)

        monkeypatch.setattr(target, "_call_rank", close_first)
        target.commit()
        assert not target.has_returned_pages
        assert target.aux().first_token == 5
