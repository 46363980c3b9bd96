"""Imported by an SGLang server, so that its NIXL backend registers host memory."""

from nixl import _api

from kvpoll.testing import sglang_backends

sglang_backends.Nixl().classes()
sglang_backends._adapt_nixl(_api.nixl_agent, _api.nixl_agent.__init__.__globals__["nixlBind"])
