"""With --tokenizer-worker-num, SGLang serves its API from spawned processes, which kvpoll has to
reach too.
"""

from importlib.metadata import version
from importlib.util import find_spec

import pytest

if find_spec("sglang") is None:
    pytest.skip("needs SGLang: make test-adapter ENGINE=sglang", allow_module_level=True)

import requests
from engines.sglang.support.rejections import BAD_REQUEST, IN_THE_API, other_leg, statuses
from engines.support.asking import answered
from support.waiting import until

from kvpoll.harness.servers.bootstrap import BootstrapControl
from kvpoll.harness.servers.model import ROUNDING, shortfall
from kvpoll.harness.servers.server import prompt, running
from kvpoll.harness.servers.sglang import SGLangPair

WORKERS = ["--tokenizer-worker-num", "2"]
VARIABLES = {
    "SGLANG_HTTP_SERVER_APP_PATH": "engines.sglang.injected.stubbed_app:app",
    "SGLANG_UVICORN_WORKER_HEALTHCHECK_TIMEOUT": "300",
}

pytestmark = pytest.mark.skipif(version("sglang") == "0.5.21", reason="it refuses several workers")


@pytest.fixture(scope="module", params=["prefill", "decode"])
def side(request):
    return request.param


@pytest.fixture(scope="module")
def pair(side, model, tmp_path_factory):
    more = {
        "mistake": "engines.sglang.injected.controlled_bootstrap",
        "variables": VARIABLES,
        "has_single": False,
    }
    with running(
        SGLangPair(model, tmp_path_factory.mktemp("pair"), arguments={side: WORKERS}, **more)
    ) as found:
        assert statuses(found, found.meeting()) == [200, 200]
        yield found


def test_the_tokens_are_the_models(pair, model):
    tokens = answered(pair, prompt(70), 4)
    assert len(tokens) == 4 and shortfall(model, prompt(70), tokens) < ROUNDING


def test_a_rejection_in_a_worker_ends_the_other_leg(pair, side):
    for wrong in IN_THE_API.values():
        assert other_leg(pair, side, wrong) == BAD_REQUEST


def test_the_workers_serve_the_operators_application(pair, side):
    assert requests.get(f"{getattr(pair, side).url}/own", timeout=60).json() == "own"


def test_the_workers_report_readiness_apart_from_liveness(pair):
    def status(server, route):
        return requests.get(f"{server.url}/{route}", timeout=60).status_code

    assert status(pair.prefill, "ready") == 200
    bootstrap = BootstrapControl(pair.folder)
    bootstrap.stop()
    try:
        until(lambda: status(pair.prefill, "ready") == 503, limit_s=60)
        assert status(pair.prefill, "health") == status(pair.decode, "ready") == 200
    finally:
        bootstrap.start(amnesia=True)
    until(lambda: status(pair.prefill, "ready") == 200, limit_s=60)
