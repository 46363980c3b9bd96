"""A small engine for the fuzzer, whose decode reads KV over NIXL. Each subclass has one mistake."""

import contextlib
import itertools
import logging
import mmap
import secrets
import threading
from concurrent.futures import Future
from importlib import import_module
from types import SimpleNamespace

import numpy as np

from kvpoll.fuzzing.case import CALL_FAULTS, LIBRARY_FAULTS, PROMPT_MAX, START_FAULTS
from kvpoll.fuzzing.checks import gaps
from kvpoll.fuzzing.playing.engine_cluster import EngineCluster


class Correct(EngineCluster):
    """One page holds a whole prompt. Prefill never frees its pages, and decode reuses the lowest
    free one.
    """

    title, targets, faults = "toy 1.0", ("prefill", "decode"), ("pause", *LIBRARY_FAULTS)
    is_prefill_first, has_rooms = True, False

    def __init__(self, case, processes):
        super().__init__(case, processes)
        self.arrived, self.offers, self.holders, self.aborted = (
            {"prefill": [], "decode": []},
            {},
            {},
            set(),
        )

    @classmethod
    def accepts(cls, topology):
        return len(topology.nodes()) == 3

    def start(self, node):
        agent, pool = (
            import_module("nixl._api").nixl_agent(secrets.token_hex(4)),
            np.zeros((64, PROMPT_MAX), np.int64),
        )
        self.register(agent, pool)
        if node.side == "decode":
            self.memory.watch(
                "kv", self.holders.get, [(pool.ctypes.data, pool.strides[0], len(pool))]
            )

        def loop():
            running, arrived = [], self.arrived[node.side]
            while True:
                self.await_turn(lambda: running or arrived)
                running.extend(
                    getattr(self, node.side)(agent, pool, arrived.pop(0)) for _ in list(arrived)
                )
                running[:] = [each for each in running if next(each, False)]

        return loop

    def register(self, agent, pool):
        agent.register_memory([(pool.ctypes.data, pool.nbytes, 0, "")], "DRAM")

    def prefill(self, agent, pool, job):
        yield True
        pool[job.number] = self.memory.tags(job)[:PROMPT_MAX]
        self.offers[job.number] = agent.get_agent_metadata(), pool[job.number]
        self.ended.append(("prefill", job, "aborted" if ("prefill", job) in self.aborted else None))

    def decode(self, agent, pool, job):
        page, cause = next(each for each in itertools.count() if each not in self.holders), None
        self.holders[page], (metadata, source) = [job], self.offers[(job.retries or job).number]
        peer = ""
        try:
            peer = agent.add_remote_agent(metadata)
            rows = [
                agent.get_xfer_descs([(each.ctypes.data, each.nbytes, 0)], "DRAM")
                for each in (pool[page], source)
            ]
            agent.transfer(handle := agent.initialize_xfer("READ", *rows, peer, b"read"))
            while agent.check_xfer_state(handle) == "PROC" and self.waits_for(job):
                yield True
        except Exception as error:
            agent.remove_remote_agent(peer)
            cause = self.failed(error)
        if not (cause := cause or ("aborted" if ("decode", job) in self.aborted else None)):
            self.forward(job, pool[page, : job.request.tokens])
        self.free(page, cause)
        self.ended.append(("decode", job, cause))

    def forward(self, job, kv):
        self.memory.forward(job, len(kv))
        self.memory.check(job, "KV", kv, self.memory.tags(job)[: len(kv)])

    def waits_for(self, job):
        return True

    def failed(self, error):
        return str(error)

    def free(self, page, cause):
        del self.holders[page]

    def submit(self, side, job):
        self.arrived[side].append(job)

    def abort(self, side, job):
        self.aborted.add((side, job))

    def command(self, side, kind, begins):
        raise NotImplementedError

    def held(self):
        return {"D0": {"pages": len(self.holders)}}


class SmallBatches(Correct):
    """Has no mistake. A short search has several batches."""

    batch = 3


class AnyCall(Correct):
    """Has no mistake."""

    faults = CALL_FAULTS


class TrustsTelemetry(AnyCall):
    """Makes one call outside its error handling."""

    def decode(self, agent, pool, job):
        yield from super().decode(agent, pool, job)
        agent.get_xfer_telemetry(SimpleNamespace(ranges=[]))


class Impatient(Correct):
    """Prefill keeps a request for 15 s, although its timeout is 30 s."""

    def decode(self, agent, pool, job):
        if job.request.late_s > 15:
            self.ended.append(("decode", job, "expired"))
        else:
            yield from super().decode(agent, pool, job)


class HasShortTimeout(Impatient):
    """Has no mistake."""

    def leg_timeout_s(self, side):
        return 15


class Choosy(Correct):
    """Refuses "a" with "b" in advance, with "c" at its start, and with "d" at the first transfer.

    With "e", it has a mistake.
    """

    options = (("a", "other"), ("b",), ("c",), ("d",), ("e",), ("harmless",))

    @classmethod
    def accepts_setup(cls, topology, setup):
        return not {"a", "b"}.issubset(setup.options)

    def start(self, node):
        assert not {"a", "c"}.issubset(self.case.setup.options), "no kernel"
        return super().start(node)

    def forward(self, job, kv):
        if {"a", "d"}.issubset(self.case.setup.options):
            raise NotImplementedError("no layout")
        if "e" in self.case.setup.options:
            raise TypeError("'<' not supported between instances")
        super().forward(job, kv)

    def failed(self, error):
        raise NotImplementedError("a missing error path")


class Restarts(Correct):
    """Has no mistake."""

    faults = ("crash", *START_FAULTS)


class StartsUnregistered(Restarts):
    def register(self, agent, pool):
        with contextlib.suppress(Exception):
            super().register(agent, pool)


class HangsInStart(Restarts):
    def register(self, agent, pool):
        done, register = threading.Event(), super().register
        threading.Thread(target=lambda: (register(agent, pool), done.set())).start()
        done.wait()


class FreesEarly(Correct):
    def waits_for(self, job):
        return ("decode", job) not in self.aborted


class ReportsEarly(Correct):
    """One mistake with two symptoms: each abort breaks a rule, and only a slow transfer lands in a
    free page.
    """

    polls = 0

    def waits_for(self, job):
        self.polls += (is_aborted := ("decode", job) in self.aborted)
        return not is_aborted or self.polls % 8

    def decode(self, agent, pool, job):
        yield from super().decode(agent, pool, job)
        if ("decode", job) in self.aborted:
            self.calls.breach(
                self.calls.now(),
                job,
                "reporting a load that has not ended",
                "FINISHED",
                "decode (toy.py:1)",
            )


class IgnoresErrors(Correct):
    def failed(self, error):
        logging.getLogger("toy").warning("ignoring %s", error)


class Leaks(Correct):
    def free(self, page, cause):
        if cause in (None, "aborted"):
            super().free(page, cause)


class Raises(Correct):
    def free(self, page, cause):
        assert cause is None
        super().free(page, cause)


class KeepsRecords(Correct):
    """An abort and a failed transfer both leave an entry."""

    records = 0

    def free(self, page, cause):
        self.records += cause is not None
        super().free(page, cause)

    def held(self):
        return {"D0": {"failure_records": self.records}}


class AlwaysKeepsRecords(KeepsRecords):
    def free(self, page, cause):
        super().free(page, "any")


class KeepsRecordsOfAborts(KeepsRecords):
    def free(self, page, cause):
        super().free(page, cause if cause == "aborted" else None)


class HasOption(Correct):
    """Has no mistake."""

    options = (("window",),)


class RefusesOption(HasOption):
    def start(self, node):
        assert not self.case.setup.options
        return super().start(node)


class NeedsWhatTheFuzzerLacks(HasOption):
    """Has no mistake. With its option, it calls a function that has no stand-in."""

    def forward(self, job, kv):
        if self.case.setup.options:
            gaps.missing("toy.shift_window")()
        super().forward(job, kv)


class RaisesInCallback(Correct):
    def failed(self, error):
        future = Future()
        future.add_done_callback(lambda _: [][0])
        future.set_result(None)
        return str(error)


class LeaksAndFreesEarly(Leaks, FreesEarly):
    pass


class Recomputes(Correct):
    def forward(self, job, kv):
        self.memory.forward(job, 0)


class FailsOnce(Correct):
    """The shared memory stands for something outside the case, such as a race in native code."""

    tokens_min = 51

    @classmethod
    def prepare(cls):
        cls.has_failed = mmap.mmap(-1, 1)

    def forward(self, job, kv):
        if len(kv) >= self.tokens_min and not self.has_failed[0]:
            self.has_failed[0], kv[0] = 1, 0
        super().forward(job, kv)


class FailsFirst(FailsOnce):
    tokens_min = 0
