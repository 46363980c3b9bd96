"""Runs a transfer backend on the pools of ``pools``, with a process for each rank."""

from __future__ import annotations

import gc
import hashlib
import os
import zlib
from functools import cache
from importlib import import_module

import numpy as np
import torch
from engines.sglang.injected import sglang_probe
from engines.sglang.pools import pools as sglang_pools
from sglang.srt.configs.model_config import ModelConfig
from sglang.srt.disaggregation import utils
from sglang.srt.plugins import hook_registry

from kvpoll.engines.sglang import caches, releases
from kvpoll.fuzzing.backend.built_in import BUILT_IN
from kvpoll.harness.servers import sglang_rank
from kvpoll.harness.servers.server import DELAY
from kvpoll.harness.workers.ports import free_port
from kvpoll.harness.workers.worker import Worker
from kvpoll.runtime import transports
from kvpoll.runtime.hosting.host import Host
from kvpoll.runtime.hosting.writes import Writes
from kvpoll.spec import protocol
from kvpoll.spec.vocabulary import POLL_NAMES
from kvpoll.testing.backend_cluster import until

LIMIT_S = 120
PAGES = {"prefill": [3, 1, 2], "decode": [6, 2, 4]}
SLOTS = {"prefill": 1, "decode": 3}

TOKENS = 751
"""A length at which each ring is partly filled, and GLM's wrap around at different rows."""


def add_windows():
    """Give the model's configuration in this process the layers of ``mxfp8_windows``."""
    load = ModelConfig.from_server_args

    def with_windows(*args, **kwargs):
        config = load(*args, **kwargs)
        config.num_hidden_layers = len(sglang_pools.LAYERS)
        config.swa_attention_layer_ids = [0, 2]
        config.full_attention_layer_ids = [1, 3]
        return config

    ModelConfig.from_server_args = with_windows


@cache
def prepare_forks():
    """Do once what would take each rank seconds."""
    protocol.load()
    releases.check()
    for name in transports.NAMES:
        transports.properties_of(name)
    for feature in (releases.WATCHING, releases.SAMPLES, releases.HEALTH):
        releases.plugin_has(feature)
    gc.freeze()


class Backend:
    """Creates a backend's manager for the pools that ``build`` returns."""

    def __init__(self, name, build):
        self.name = name
        self.build = build
        self.classes = BUILT_IN[name]().classes

    def opened(self, transfer, prompt):
        """No-op: see ``HookedRank``."""

    def make_manager(self, args, mode, server_args):
        self.model = self.build()
        add_windows()
        if self.name == "kvpoll":
            # For each hook, SGLang searches all modules for imports of its function. That is slow,
            # and matters only to a scheduler.
            hook_registry._propagate_patch = lambda *args, **kwargs: 0
            sglang_pools.select_kvpoll()
        else:
            engine = "sglang.srt.distributed.device_communicators.mooncake_transfer_engine"
            import_module(engine).init_mooncake_transfer_engine("127.0.0.1", 0, None)
        sglang_pools.describe(args, *self.model)
        return self.classes().manager(
            args, mode, server_args, utils.is_mla_backend(self.model.pool)
        )


class Rank(sglang_pools.HookedRank):
    """Adds what the tests call in a rank's process."""

    def __init__(self, backend, side, port, folder, place):
        self.lost = ""
        sglang_probe.lose(lambda: self.lost)
        os.environ[DELAY] = str(folder / "delay")
        Writes.post = sglang_probe.post_late
        # As with a one-sided transport, decode cannot reject a late write.
        Host.refuse = lambda *room: False
        super().__init__(backend, side, port, folder, place)
        self.fill()

    def buffers(self):
        """Yield each buffer in SGLang's lists, as ((type, list, entry), bytes)."""
        args = self.manager.kv_args
        names = ["kv", *(kind.value for kind in args.state_types)]
        addresses = [args.kv_data_ptrs, *args.state_data_ptrs]
        sizes = [args.kv_data_lens, *args.state_data_lens]
        for position, name in enumerate(names):
            for entry, address in enumerate(addresses[position]):
                data = caches.memory(address, sizes[position][entry], "cpu").numpy()
                yield (name, position, entry), data

    def is_sharded(self, name, position, entry):
        """Return whether the TP ranks split a buffer by heads, instead of each having a copy."""
        args = self.manager.kv_args
        if name == "mamba":
            return args.state_dim_per_tensor[position - 1][entry] > 0
        if utils.is_mla_backend(self.suite.model.pool) or args.is_hybrid_mla_backend:
            return False
        return name.startswith(("kv", "swa", "block_scale", "minimax_dense", "draft_ring"))

    def fill(self):
        """Zero decode's buffers, or give prefill's random bytes, which differ between heads."""
        for key, data in self.buffers():
            random = np.random.default_rng(zlib.crc32(repr(key).encode()))
            if self.side == "decode":
                data[:] = 0
            elif self.is_sharded(*key):
                rows = data.reshape(-1, self.heads * sglang_rank.HEAD_BYTES)
                shape = (len(rows), self.place.tp_size, rows.shape[1])
                rows[:] = random.integers(1, 256, shape, np.uint8)[:, self.place.tp]
            else:
                data[:] = random.integers(1, 256, len(data), np.uint8)

    def contents(self):
        """Return a digest of each whole buffer, or None if it is still zero."""
        return {
            key: hashlib.sha1(data).hexdigest() if data.any() else None
            for key, data in self.buffers()
        }

    def hand_over(self, number, tokens, cached):
        """Publish or send a request. Decode has the first ``cached`` pages in its prefix cache."""
        request = self.requests[number]
        pages = np.array(PAGES[self.side], np.int32)
        states = [
            sglang_pools.state_indices(
                self.suite.model, kind.value, pages, SLOTS[self.side], tokens
            )
            for kind in self.manager.kv_args.state_types
        ]
        if self.side == "decode":
            request.transfer.send_metadata(pages[cached:], request.row, states, decode_prefix_len=0)
        else:
            request.transfer.pop_decode_prefix_len()
            request.transfer.init(len(pages), request.row)
            request.transfer.send(pages[:1])
            request.transfer.send(pages[1:], states)

    def lose(self, group):
        """Make prefill leave out the groups whose names start with this."""
        self.lost = group

    def pages_free(self, number):
        return self.requests[number].transfer.pages_free

    def prompt_pages(self, state_type):
        """Return the bytes of the request's pages in the first buffer of a state component."""
        data = next(data for key, data in self.buffers() if key[0] == state_type)
        return [page.tobytes() for page in data.reshape(8, -1)[PAGES[self.side]]]

    def compressor_rows(self):
        """Return the rows from which DeepSeek-V4 would compress the last four tokens."""
        pool = self.suite.model.pool.compress_state_pools[1]
        locations = SLOTS[self.side] * 256 + torch.arange(TOKENS - 4, TOKENS) % 256
        rows = pool.translate_from_swa_loc_to_state_loc(locations)
        return pool.kv_score_buffer.kv_score[rows].numpy().tobytes()


class Servers:
    """Runs a prefill and a decode server of the given TP sizes, one request at a time."""

    def __init__(self, backend, build, folder, tp_sizes=(1, 1)):
        self.backend = Backend(backend, build)
        self.backend.classes()  # This imports them once, and not in every forked rank.
        prepare_forks()
        self.folder = folder
        prefill_tp, decode_tp = tp_sizes
        self.sizes = {"bootstrap": 1, "prefill": prefill_tp, "decode": decode_tp}
        self.port = free_port()
        self.workers = {}
        self.number = 0

    def __enter__(self):
        try:
            for side in self.sizes:
                self.start(side)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *error):
        for side in list(self.workers):
            self.kill(side)

    def start(self, side):
        """Fork the ranks of "prefill" or "decode", or the "bootstrap" server."""
        kind = sglang_rank.Server if side == "bootstrap" else Rank

        def create(report, place):
            return kind(self.backend, side, self.port, self.folder, place)

        self.workers[side] = []
        for tp in range(self.sizes[side]):
            worker = Worker(side, limit_s=LIMIT_S, step_s=0.02, fork=os.fork)
            worker.start(create, sglang_rank.Place(tp=tp, tp_size=self.sizes[side]), explains=True)
            self.workers[side].append(worker)
        self.call(side, "step")

    def kill(self, side):
        """Send SIGKILL to the ranks of one side."""
        for worker in self.workers.pop(side):
            worker.kill()

    def call(self, side, method, *args):
        """Call a method on every rank of a side, and return the results."""
        return [worker.expect(method, *args) for worker in self.workers[side]]

    def polls(self, side):
        """Return the latest polls of the current request on a side's ranks."""
        return {POLL_NAMES[polls[-1]] for polls in self.call(side, "polls", self.number)}

    def wait(self, side, wanted):
        """Wait for a poll on all ranks. An AssertionError has decode's cause of a failure."""
        until(
            lambda: self.polls(side) <= {wanted, "Failed", "Success"} or self.has_failed(wanted),
            LIMIT_S,
        )
        if wanted != "Failed" and "Failed" in self.polls(side):
            # Prefill can fail before decode is notified, so decode may have no cause yet.
            until(lambda: self.polls("decode") == {"Failed"}, LIMIT_S)
        # Tests search this message, and pytest would shorten one that is no string.
        assert self.polls(side) == {wanted}, str(self.call("decode", "cause", self.number))

    def has_failed(self, wanted):
        """Return whether decode has failed although the test waits for another poll."""
        return wanted != "Failed" and "Failed" in self.polls("decode")

    def begin(self, tokens=TOKENS, cached=0):
        """Zero decode's pools, and give both sides all pages of a new request."""
        self.number += 1
        self.call("decode", "fill")
        for side in ("prefill", "decode"):
            self.call(side, "open", self.number, self.number)
        for side in ("decode", "prefill"):
            self.wait(side, "WaitingForInput")
            self.call(side, "hand_over", self.number, tokens, cached)

    def transfer(self, tokens=TOKENS, cached=0):
        """Serve a request, and return the contents of each decode rank."""
        self.begin(tokens, cached)
        for side in ("decode", "prefill"):
            self.wait(side, "Success")
            self.call(side, "clear", self.number)
        return self.call("decode", "contents")
