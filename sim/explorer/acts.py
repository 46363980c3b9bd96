"""The events that can happen to one process. Each function applies one by running the
shipped code.
"""

from __future__ import annotations

from functools import partial
from typing import Any, Final

from kvpoll.sim.explorer.host import SURVIVOR, Process, Write
from kvpoll.sim.simulator.bootstrap import BootstrapServer
from kvpoll.sim.simulator.ordered import GAP, Ask, submit, without_memory
from kvpoll.spec.trace import WriteSettled
from kvpoll.spec.vocabulary import WriteOutcome
from kvpoll.statemachine.decode.reads import frees_source
from kvpoll.statemachine.hosting.serials import Serials
from kvpoll.statemachine.ranks.host import Request, engine_of
from kvpoll.statemachine.ranks.messages import Status
from kvpoll.statemachine.ranks.rank import Rank

# -- pending calls


def go_on(process: Process, place: int, when: str = "soon") -> None:
    """Run the pending call at index ``place`` of the ``Process`` queue ``when``: "soon", "later",
    "again" or "last".
    """
    getattr(process, when).pop(place)()


def take_turns(process: Process) -> None:
    """Run every pending scheduler turn of the process's ranks."""
    for call in [call for call in process.soon if call.func.__name__ == "begin_turn"]:
        process.soon.remove(call)
        call()
        process.body.host.finish()


def ring(process: Process, place: int, timer: Any) -> None:
    """Fire a timer."""
    process.timers[place].running.discard(timer)
    process.timers[place].fire(*timer)


def affect(process: Process, news: tuple[tuple[Any, ...], ...]) -> None:
    """Apply the effects of other processes' steps. Each is an act with its arguments."""
    for act, *arguments in news:
        act(process, *arguments)
        process.body.host.finish()


# -- messages

LINK_RESTORED: Final = "link restored"
"""The first message on a link that has recovered. Its argument is the engine at the other end."""


def hear(process: Process, to: str, message: tuple[Any, ...], begins: bool) -> None:
    """Deliver a message from another rank, or a link's recovery. begins: also begin the turn that
    consumes it.
    """
    worker = process.body.workers[to]
    if message[0] == GAP:
        _see_gap(process, worker.rank, message[1])
    elif message[0] != LINK_RESTORED:
        worker.receive(message[1])
        if begins:
            _begin_turn(process, worker)
    elif not worker.rank.stopped:
        worker.rank.restored(message[1])


def _see_gap(process: Process, rank: Rank, sender: str) -> None:
    """The heartbeat after a lost message arrives. Serials are not part of the state: only their
    difference counts, and whether the lost message may have been the first.
    """
    serials, is_known = Serials(1), bool(rank.peers.instances(sender))
    if is_known:
        serials.accept(sender, 0, 1, 1, 0.0)
    if serials.accept(sender, 0, 2 + is_known, 1, 0.0) and not rank.stopped:
        if process.body.host.alive[engine_of(sender)]:
            process.body.host.sent.append(
                (f"{rank.node} > {sender}", (LINK_RESTORED, engine_of(rank.node)))
            )
        rank.restored(engine_of(sender))


def obey(process: Process, commands: tuple[Any, ...], begins: bool) -> None:
    """Deliver commands from the router. begins: also begin the turn that consumes them."""
    for command in commands:
        process.body.accept(*command)
    for worker in list(process.body.workers.values()) if begins else ():
        if getattr(worker, "commands", None):
            _begin_turn(process, worker)


def _begin_turn(process: Process, worker: Any) -> None:
    """Run the rank's pending scheduler turn, if it has one."""
    process.body.host.finish()
    turn = next((call for call in process.soon if call.func == worker.begin_turn), None)
    if turn is not None:
        process.soon.remove(turn)
        turn()


def tell(process: Process, what: str, *arguments: Any) -> None:
    """Call the process's method ``what``, such as "leg_answered" or "client_leaves"."""
    getattr(process.body, what)(*arguments)


def serve(process: Process, route: str, detail: Any) -> None:
    """Let the bootstrap server handle a request. The response is the only thing that it sends."""
    status, body = process.body.serve(route, detail)
    process.body.world.sent.append(
        ("answer", (status, tuple(body.items()) if isinstance(body, dict) else None))
    )


def answer(process: Process, place: int, status: int | str, body: tuple[Any, ...] | None) -> None:
    """An HTTP request is answered."""
    *_, reply = process.calls.pop(place)
    reply(status, None if body is None else dict(body))


def disturb(process: Process, target: str) -> None:
    """Notify the process that ``target`` has started or stopped. Pending HTTP calls to it will be
    refused.
    """
    process.calls = [
        (target, None, *call[2:]) if call[0] == target else call for call in process.calls
    ]
    process.body.disturb(target)


def suspect_falsely(process: Process, target: str) -> None:
    """Drop the heartbeats of the process's ranks to a live engine."""
    for detector in process.body.detectors:
        if detector.target == target:
            detector.suspect_falsely()


# -- requests


def dispatch(process: Process, ask: Ask, shift: int = 0) -> None:
    """A client's request arrives."""
    submit(process.body, ask, shift)


def abort_stage(process: Process, node: str, request: Request, cause: str) -> None:
    """Abort a request on one rank only."""
    process.body.workers[node].give_up(request, cause)


def call(process: Process, node: str, name: str) -> None:
    """A direct engine makes a call that is legal but not due."""
    process.body.workers[node].call(name)


# -- memory


def end_write(process: Process, number: int, outcome: WriteOutcome) -> None:
    """Report a write as "completed", or a failed one as "settled". None of its bytes moves
    afterwards.
    """
    process.end_write(number, outcome)


def mark_write(process: Process, number: int, state: str, is_told: bool) -> None:
    """Change the state of a write. is_told: also report it to the writer as failed."""
    write = process.writes[number]
    if is_told and frees_source(write.destination.is_read, may_move=True):
        process.end_offer(number, may_land=state in ("failed", "unconfirmed"))
        return
    process.writes[number] = write._replace(state=state)
    if is_told:
        process.writer_of(write).write_ended(write.own, "failed")


def drop_write(process: Process, number: int) -> None:
    """The writer destroys the agent of a failed write. Bytes that have not landed yet still can."""
    write = process.writes[number]
    process.end_write(number, "dropped")
    if write.state == "unconfirmed":
        process.writes[number] = write._replace(state="dropped")


def forget_write(process: Process, number: int) -> None:
    """The last bytes of a dropped write have landed, or are lost."""
    del process.writes[number]


def place(process: Process, write: Write) -> None:
    """Place the bytes of a write, regardless of who owns the pages now."""
    worker = process.body.workers[write.destination.node]
    if write.destination.is_read and write.state == "dropped":
        worker.read_late(write.destination, write.source, write.pages, write.last)
        return
    memory, pair = worker.kv, worker.tag_for(write.destination.incarnation, write.request)
    memory.place(write.source, pair, write.chunk, write.first, write.pages)
    if write.last:
        memory.place_row(write.destination.row, pair, write.source)


def starve(process: Process, place: int) -> None:
    """Run a pending call while every page allocation fails."""
    with without_memory(process.body.workers.values()):
        go_on(process, place)
        process.body.host.finish()


# -- starting and stopping


def die(process: Process) -> None:
    """Kill the process, and drop everything that it was waiting for."""
    body = process.body
    if isinstance(body, BootstrapServer):
        body.world.now += 0.5
        body.stop()
    else:
        body.host.now += 0.5
        body.crash()
    process.forget()


def leave(process: Process) -> None:
    """The process of a drained engine exits."""
    if isinstance(process.body, BootstrapServer):
        die(process)
    else:
        process.body.host.now += 0.5
        process.body.exit()
        process.forget()


def pause_for_good(process: Process) -> None:
    """The process is paused and its place is free for a successor. Its writes can still land."""
    writes = {
        number: write
        if write.destination.is_read and write.state == "dropped"
        else write._replace(state="orphan")
        for number, write in process.writes.items()
    }
    body = process.body
    die(process)
    if not isinstance(body, BootstrapServer):
        process.writes = writes
        body.host.alive[SURVIVOR + body.name], body.host.epochs[SURVIVOR + body.name] = (
            True,
            body.epoch,
        )


def resume_write(process: Process, number: int, lands: bool) -> None:
    """A write of the replaced process ends. If it was the whole prompt, that process reports
    Success.
    """
    write, host = process.writes.pop(number), process.body.host
    host.emit(WriteSettled(0.0, write.source, number, lands))
    if lands and write.last and not write.first:
        index = process.body.ranks[write.source].unique_index
        host.send(
            write.source,
            write.destination.node,
            Status(write.destination.incarnation, index, "Success"),
        )


def stop(process: Process, amnesia: bool) -> None:
    """A bootstrap server stops listening, and will start again."""
    die(process)
    process.soon.append(partial(process.body.start, amnesia))


def set_back(process: Process) -> None:
    """The wall clock jumps back."""
    for timers in process.timers:
        timers.jump(-1e9)
