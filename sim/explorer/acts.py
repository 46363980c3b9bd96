"""The *acts*: each applies one event to a thawed process, by running the shipped code.

``Host.step`` caches their results, so an act must depend only on its arguments, and those must be
hashable.
"""

from __future__ import annotations

from functools import partial
from typing import Any, Final

from kvpoll.sim.explorer.host import SURVIVOR
from kvpoll.sim.explorer.process import Process, Queue, Timer, Write, WriteState, is_turn
from kvpoll.sim.explorer.system import Channel, channel_name
from kvpoll.sim.inputs.order import GAP, LINK_RESTORED
from kvpoll.sim.schedulers.direct import LegalCall
from kvpoll.sim.schedulers.worker import Worker, prompt_digest
from kvpoll.sim.simulator.bootstrap import BootstrapServer
from kvpoll.sim.simulator.ordered import Ask, submit, without_memory
from kvpoll.spec.trace import WriteSettled, covers, engine_of
from kvpoll.spec.vocabulary import WriteOutcome
from kvpoll.statemachine.decode.reads import frees_source
from kvpoll.statemachine.hosting.serials import Serials
from kvpoll.statemachine.ranks.host import Request
from kvpoll.statemachine.ranks.messages import Status
from kvpoll.statemachine.ranks.rank import Rank

# -- pending calls


def run_pending(process: Process, index: int, queue: Queue = "soon") -> None:
    """Run one of the process's pending calls."""
    pending = getattr(process, queue).pop(index)
    pending()


def take_turns(process: Process) -> None:
    """Run every pending scheduler turn of the process's ranks."""
    turns = list(filter(is_turn, process.soon))
    for turn in turns:
        process.soon.remove(turn)
        turn()
        process.body.host.finish()


def fire_timer(process: Process, rank_index: int, timer: Timer) -> None:
    """Fire a timer of one of the process's ranks."""
    timers = process.timers[rank_index]
    timers.running.discard(timer)
    timers.fire(*timer)


def apply_effects(process: Process, effects: tuple[tuple[Any, ...], ...]) -> None:
    """Apply the effects of other processes' steps. Each is an act with its arguments."""
    for act, *arguments in effects:
        act(process, *arguments)
        process.body.host.finish()


# -- messages


def deliver(process: Process, to: str, message: tuple[str, Any], begins_turn: bool) -> None:
    """Deliver a message from another rank, the gap that a lost one leaves, or a link's recovery.

    The content of a ``GAP`` or of ``LINK_RESTORED`` is its sender.

    begins_turn: also run the scheduler's turn that consumes the message.
    """
    worker = process.body.workers[to]
    name, content = message
    if name == GAP:
        _see_gap(process, worker.rank, sender=content)
    elif name == LINK_RESTORED:
        if not worker.rank.stopped:
            worker.rank.restored(content)
    else:
        worker.receive(content)
        if begins_turn:
            _begin_turn(process, worker)


def _see_gap(process: Process, rank: Rank, sender: str) -> None:
    """Deliver the heartbeat that follows a lost message.

    Serial numbers would make every state distinct, so they are made up here. Only the gap matters,
    and whether the lost message may have been the first.
    """
    serials = Serials(1)
    lost_serial = 1
    if rank.peers.instances(sender):
        serials.accept(sender, epoch=0, serial=1, count=1, now_s=0.0)
        lost_serial = 2
    missing = serials.accept(sender, epoch=0, serial=lost_serial + 1, count=1, now_s=0.0)
    if not missing or rank.stopped:
        return
    host = process.body.host
    if host.alive[engine_of(sender)]:
        notice = (LINK_RESTORED, rank.node)
        host.sent.append((channel_name(rank.node, sender), notice))
    rank.restored(sender)


def deliver_commands(process: Process, commands: Channel, begins_turn: bool) -> None:
    """Deliver the router's commands, and with ``begins_turn`` run the turns that consume them."""
    for command in commands:
        process.body.accept(*command)
    if not begins_turn:
        return
    for worker in list(process.body.workers.values()):
        if getattr(worker, "commands", None):
            _begin_turn(process, worker)


def _begin_turn(process: Process, worker: Any) -> None:
    """Run the rank's pending scheduler turn, if it has one."""
    process.body.host.finish()
    turn = next((call for call in process.soon if call.func == worker.begin_turn), None)
    if turn is not None:
        process.soon.remove(turn)
        turn()


def call_method(process: Process, name: str, *arguments: object) -> None:
    """Call a method of the process's body, such as "leg_answered" or "client_leaves"."""
    getattr(process.body, name)(*arguments)


def serve(process: Process, route: str, detail: object) -> None:
    """Let the bootstrap server handle a request. The response is the only thing that it sends."""
    status, body = process.body.serve(route, detail)
    hashable_body = tuple(body.items()) if isinstance(body, dict) else None
    process.body.world.sent.append(("answer", (status, hashable_body)))


def answer(process: Process, index: int, status: int | str, body: tuple[Any, ...] | None) -> None:
    """Deliver the response to one of the process's HTTP requests."""
    *_, reply = process.calls.pop(index)
    reply(status, None if body is None else dict(body))


def disturb(process: Process, target: str, refuses: bool) -> None:
    """Notify the process that ``target`` has started or stopped, or is cut off.

    refuses: it refuses connections now. An effect cannot see which processes are up.
    """
    process.body.host.alive[target] = not refuses
    for index, (server, _epoch, caller, route, detail, reply) in enumerate(process.calls):
        if server == target:
            # Without an epoch, the request will be refused.
            process.calls[index] = (server, None, caller, route, detail, reply)
    process.body.disturb(target)


def suspect_falsely(process: Process, target: str) -> None:
    """Drop the heartbeats of the process's ranks to a live engine."""
    for detector in process.body.detectors:
        if detector.target == target:
            detector.suspect_falsely()


# -- requests


def dispatch(process: Process, ask: Ask, shift: int = 0) -> None:
    """Hand a client's request to the router, ``shift`` DP ranks away from its usual one."""
    submit(process.body, ask, shift)


def abort_stage(process: Process, target: str, request: Request, cause: str) -> None:
    """Abort a request only on one rank, or on the ranks of one stage."""
    for worker in _workers(process, target):
        worker.give_up(request, cause)


def _workers(process: Process, target: str) -> list[Worker]:
    return [worker for node, worker in process.body.workers.items() if covers(target, node)]


def call(process: Process, node: str, legal_call: LegalCall) -> None:
    """Let a direct engine make a call that is legal but not due."""
    process.body.workers[node].call(legal_call)


# -- memory


def end_write(process: Process, number: int, outcome: WriteOutcome) -> None:
    """Report a write as "completed", or a failed one as "settled"."""
    process.end_write(number, outcome)


def mark_write(process: Process, number: int, state: WriteState, reports_failure: bool) -> None:
    """Change the state of a write, and perhaps report it to its writer as failed."""
    write = process.writes[number]
    if reports_failure and frees_source(write.destination.is_read, may_move=True):
        process.end_offer(number, may_land=state in ("failed", "unconfirmed"))
        return
    process.writes[number] = write._replace(state=state)
    if reports_failure:
        process.writer_of(write).write_ended(write.own, "failed")


def drop_write(process: Process, number: int) -> None:
    """Destroy the agent of a failed write. Bytes that have not landed yet still can."""
    write = process.writes[number]
    process.end_write(number, "dropped")
    if write.state == "unconfirmed":
        process.writes[number] = write._replace(state="dropped")


def forget_write(process: Process, number: int) -> None:
    """Remove a dropped write, whose last bytes have landed or are lost."""
    del process.writes[number]


def place_write(process: Process, write: Write) -> None:
    """Place the bytes of a write, regardless of who owns the pages now."""
    worker = process.body.workers[write.destination.node]
    if write.destination.is_read and write.state == "dropped":
        worker.read_late(write.destination, write.source, write.pages, write.last)
        return
    memory = worker.kv
    pair = worker.tag_for(write.destination.incarnation, write.request)
    memory.place(write.source, pair, write.chunk, write.first, write.pages)
    if write.last:
        memory.place_row(write.destination.row, pair, write.source)


def run_without_memory(process: Process, index: int, target: str) -> None:
    """Run a pending call while every page allocation of the ranks ``target`` fails."""
    with without_memory(_workers(process, target)):
        run_pending(process, index)
        process.body.host.finish()


# -- starting and stopping

_HALF_TICK: Final = 0.5
"""Puts a process's end after all earlier events, and before all later ones (``host.time_of``)."""


def die(process: Process) -> None:
    """Kill the process, and drop everything that it was waiting for."""
    body = process.body
    if isinstance(body, BootstrapServer):
        body.world.now += _HALF_TICK
        body.stop()
    else:
        body.host.now += _HALF_TICK
        body.crash()
    process.forget()


def leave(process: Process) -> None:
    """Let a process of a drained engine exit."""
    if isinstance(process.body, BootstrapServer):
        die(process)
    else:
        process.body.host.now += _HALF_TICK
        process.body.exit()
        process.forget()


def pause_for_good(process: Process) -> None:
    """Pause the process, and free its name for a successor. Its writes can still land."""
    writes = {}
    for number, write in process.writes.items():
        is_withdrawn_offer = write.destination.is_read and write.state == "dropped"
        writes[number] = write if is_withdrawn_offer else write._replace(state="orphan")
    body = process.body
    die(process)
    if not isinstance(body, BootstrapServer):
        process.writes = writes
        body.host.alive[SURVIVOR + body.name] = True
        body.host.epochs[SURVIVOR + body.name] = body.epoch


def resume_write(process: Process, number: int, lands: bool) -> None:
    """End a write of the replaced process, which reports Success if that was the whole prompt."""
    write = process.writes.pop(number)
    host = process.body.host
    host.emit(WriteSettled(t=0.0, node=write.source, write=number, ok=lands))
    if lands and write.last and write.first == 0:
        status = Status(
            addressed=write.destination.incarnation,
            bit=process.body.ranks[write.source].unique_index,
            node=write.source,
            outcome="Success",
            receipt=write.destination.receipt(prompt_digest(write.request)),
        )
        host.send(write.source, write.destination.node, status)


def stop(process: Process, amnesia: bool) -> None:
    """Stop a bootstrap server, which will start again."""
    die(process)
    process.soon.append(partial(process.body.start, amnesia))


def set_back(process: Process, target: str) -> None:
    """Set the wall clock of the ranks ``target`` back."""
    for worker in _workers(process, target):
        worker.rank.timers.jump(-1e9)
