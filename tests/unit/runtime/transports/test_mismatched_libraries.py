"""After a failure, a difference between the libraries of both sides is named."""

import pytest
from support import nixl_double
from support.endpoint_stage import LIMIT_S, Stage
from support.nixl_double import OPTIONS, Library

from kvpoll.runtime import KVPoll
from kvpoll.runtime.transports.agents.libraries import Release, library_of
from kvpoll.runtime.transports.nixl import transport as nixl


@pytest.fixture
def stage_of(monkeypatch):
    Library(monkeypatch)
    monkeypatch.setattr(nixl.NixlTransport, "_find_links", lambda *given: ("rdma",))

    def start(releases, backend="UCX", **options):
        versions = iter(releases)
        monkeypatch.setattr(
            nixl, "release_of", lambda *_: Release(library_of("nixl"), next(versions))
        )
        decode = {"options": OPTIONS | {"backend": backend} | options}
        return Stage(transport="nixl", options=OPTIONS, decode=decode)

    return start


def refuse_connections(monkeypatch):
    def refuse(agent, metadata):
        raise RuntimeError("NIXL_ERR_MISMATCH")

    monkeypatch.setattr(nixl_double.Agent, "add_remote_agent", refuse)


def test_a_fallback_names_both_releases(stage_of, monkeypatch):
    refuse_connections(monkeypatch)
    with stage_of(["1.6.0", "1.5.2"], reads=True) as stage:
        stage.served()
        (path,) = stage.decode.health()["paths"].values()
    assert "has NIXL 1.6.0 over UCX and D has NIXL 1.5.2 over UCX" in path["reason"]


@pytest.mark.parametrize(
    ("releases", "backend", "ending"),
    [
        (["1.6.0", "1.5.2"], "UCX", "has NIXL 1.6.0 over UCX: give both the same"),
        (["1.6.0", "1.6.0"], "LIBFABRIC", "has NIXL 1.6.0 over UCX: give both the same"),
        (["1.6.0", "1.6.0"], "UCX", "NIXL_ERR_MISMATCH"),
    ],
    ids=["release", "backend", "equal"],
)
def test_a_failed_write_names_only_a_difference(stage_of, monkeypatch, releases, backend, ending):
    refuse_connections(monkeypatch)
    with stage_of(releases, backend, fence=True) as stage:
        source, target = stage.ready()
        source.send((0, 1), last=True)
        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Failed
        assert target.failure.endswith(ending)


def test_releases_that_work_together_get_no_word(stage_of, caplog):
    with stage_of(["1.6.0", "1.5.2"], reads=True) as stage:
        stage.served()
        assert "1.5.2" not in str(stage.decode.health())
    assert not caplog.messages
