"""vLLM's connector, in a vLLM that has moved every feature's internals. It records its pages."""

import importlib

import pytest
from engines.support import page_probe
from engines.vllm.injected import moved_internals

from kvpoll.engines.vllm import connector, metrics, releases

moved_internals.move(releases.INTERNALS.features, pytest.MonkeyPatch())
releases.check()
importlib.reload(metrics)  # the fork server has imported both
KvpollConnector = importlib.reload(connector).KvpollConnector

page_probe.install()
