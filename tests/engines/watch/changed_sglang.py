"""Makes SGLang look to the watcher like a release whose managers it cannot read while they serve."""

from importlib import import_module

from kvpoll.engines.watch.recorder import sglang

import_module("tools.confirm.nixl_on_cpu")

observe = sglang.Rank.__init__


def observe_changed(rank, manager, backend):
    observe(rank, manager, backend)
    rank._manager = object()


sglang.Rank.__init__ = observe_changed
