"""Mistakes that are planted in vLLM's cache connectors, each through the `prepare` of a
declaration.
"""

import contextlib
from importlib import import_module

from kvpoll.fuzzing.libraries import device, mooncake_store
from kvpoll.fuzzing.system.rebinding import around
from kvpoll.fuzzing.vllm.cache_connectors import (
    MooncakeStore,
    Offloading,
    SharedStorage,
    SimpleOffload,
)


def connector(name):
    factory = import_module("vllm.distributed.kv_transfer.kv_connector.factory").KVConnectorFactory
    return factory.get_connector_class_by_name(name)


class NeverFlushes(Offloading):
    """Lets a block be reused while it is being stored."""

    def prepare(self):
        super().prepare()
        connector("OffloadingConnector").handle_preemptions = lambda *_: None


class IgnoresFileErrors(Offloading):
    def prepare(self):
        super().prepare()
        files = import_module("vllm.v1.kv_offload.tiering.fs.io")
        load = files._load_block

        def careless(*given):
            with contextlib.suppress(OSError):
                load(*given)

        files._load_block = careless


class LoadsTooSoon(SimpleOffload):
    """Takes a copy for complete when it has been queued."""

    def prepare(self):
        super().prepare()
        device.Event.query = lambda _: True


class StoresBeforeThePass(MooncakeStore):
    def prepare(self):
        import_module("torch").cuda.Event = type(
            "Unrecorded", (device.Event,), {"record": lambda *_: None}
        )


def hide_load_errors(name):
    """A connector can report them by block or by request."""

    def without_failures(original, *given, **named):
        results = original(*given, **named)
        results.failed_recving.clear()
        return results

    connector(name).get_block_ids_with_load_errors = lambda _: set()
    around(connector(name), "get_transfer_results", without_failures)


class HidesLoadErrors(MooncakeStore):
    def prepare(self):
        hide_load_errors("MooncakeStoreConnector")


class StoresOneBlock(MooncakeStore):
    """Reports success for the others too."""

    def prepare(self):
        def first_only(put, store, keys, addresses, sizes, *rest):
            return put(store, keys[:1], addresses[:1], sizes[:1], *rest) * len(keys)

        around(mooncake_store.MooncakeDistributedStore, "batch_put_from_multi_buffers", first_only)


class FindsNothing(SharedStorage):
    def prepare(self):
        connector("ExampleConnector").get_num_new_matched_tokens = lambda *_: (0, False)


class BlindAfterReset(Offloading):
    def prepare(self):
        super().prepare()
        kind = connector("OffloadingConnector")
        around(
            kind, "reset_cache", lambda reset, own: vars(own).update(is_blind=True) or reset(own)
        )
        around(kind, "get_num_new_matched_tokens", self.match)

    @staticmethod
    def match(match, own, *given):
        found = match(own, *given)
        return (0, False) if hasattr(own, "is_blind") else found


class PinsLoadedChunks(Offloading):
    def prepare(self):
        super().prepare()
        manager = import_module("vllm.v1.kv_offload.cpu.manager").CPUOffloadingManager
        manager.complete_load = lambda *arguments, **keywords: None


class PinsHostBlocks(SimpleOffload):
    def prepare(self):
        super().prepare()

        def never_free(construct, scheduler, *arguments, **keywords):
            construct(scheduler, *arguments, **keywords)
            scheduler.cpu_block_pool.free_blocks = lambda *arguments, **keywords: None

        manager = import_module("vllm.v1.simple_kv_offload.manager")
        around(manager.SimpleCPUOffloadScheduler, "__init__", never_free)
