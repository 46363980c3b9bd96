"""Implements ``torch.distributed`` between virtual processes.

As with Gloo, a send is complete when its receive has been posted. Ranks that enter different
collectives violate the collective-order check (S7), and the case ends there.
"""

from __future__ import annotations

import functools
import pickle
from collections import defaultdict, deque
from collections.abc import Callable, Iterable
from typing import ClassVar, Final, NamedTuple, TypeVar, cast

import torch
import torch.distributed as distributed
from torch import Tensor

from kvpoll.fuzzing.playing.cluster import Cluster
from kvpoll.fuzzing.virtual import private
from kvpoll.fuzzing.virtual.kernel import Signal, current, rest
from kvpoll.spec import trace

REDUCTIONS: Final[dict[str, Callable[[Tensor, Tensor], Tensor]]] = {
    "SUM": torch.add,
    "MIN": torch.minimum,
    "MAX": torch.maximum,
}

ValueT = TypeVar("ValueT", Tensor, bytes, None)
"""What a rank contributes to a collective."""


class Work:
    """An operation that another rank completes."""

    def __init__(self, is_done: bool = False) -> None:
        self._is_done = is_done
        self._changed = Signal()

    def is_completed(self) -> bool:
        return self._is_done

    def complete(self) -> None:
        self._is_done = True
        self._changed.notify()

    def wait(self, *_: object) -> bool:
        if not self._is_done:
            rest(self.is_completed, self._changed)
        return True


class Entry(NamedTuple):
    """A rank's call of a collective. All ranks must agree on the kind and the shape."""

    node: str
    kind: str
    shape: tuple[int, ...]


class Collective(NamedTuple):
    """A collective in progress. Once ``work`` is complete, ``values`` has every rank's value."""

    first: Entry
    values: dict[int, object]
    work: Work


class Channel(NamedTuple):
    """What a send and a receive must have in common to match."""

    group: str
    tag: int
    source: int
    target: int


class Posted(NamedTuple):
    """A send or a receive that waits for its counterpart."""

    tensor: Tensor
    work: Work


class Operation(NamedTuple):
    """An operation for ``batch_isend_irecv``. ``post`` starts it."""

    tensor: Tensor
    post: Callable[[], Work]


class World:
    """The operations in progress among the ranks of one engine."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        # By the group's name, and the number of the collective in that group.
        self.collectives: dict[tuple[str, int], Collective] = {}
        self.sends: defaultdict[Channel, deque[Posted]] = defaultdict(deque)
        self.receives: defaultdict[Channel, deque[Posted]] = defaultdict(deque)


class ThisProcess:
    """The state of the calling virtual process. The first of its groups has all ranks."""

    world: ClassVar[World | None] = None
    groups: ClassVar[list[Group]] = []
    rank = 0


def _world() -> World:
    assert ThisProcess.world is not None, "a rank joins its world before its scheduler starts"
    return ThisProcess.world


class Group:
    """One rank's handle of a process group."""

    def __init__(self, name: str, ranks: Iterable[int]) -> None:
        self.group_name = name
        self.ranks = sorted(ranks)
        self._entered = 0

    def size(self) -> int:
        return len(self.ranks)

    def rank(self) -> int:
        if ThisProcess.rank not in self.ranks:
            return -1
        return self.ranks.index(ThisProcess.rank)

    def enter(self, kind: str, shape: Iterable[int] = (), value: object = None) -> Collective:
        """Enter the group's next collective, without waiting for the other ranks."""
        world = _world()
        number = self._entered
        self._entered += 1
        entry = Entry(node=current().name, kind=kind, shape=tuple(shape))
        key = (self.group_name, number)
        collective = world.collectives.setdefault(key, Collective(entry, {}, Work()))
        first = collective.first
        if first.kind != entry.kind or first.shape != entry.shape:
            self._report_mismatch(world.cluster, number, (first, entry))
            return collective
        collective.values[ThisProcess.rank] = value
        if len(collective.values) == self.size():
            del world.collectives[key]
            collective.work.complete()
        return collective

    def _report_mismatch(self, cluster: Cluster, number: int, entries: Iterable[Entry]) -> None:
        """Trace the entries that differ, and end the case. Matching entries are not traced."""
        for node, kind, shape in entries:
            group = f"{trace.engine_of(node)}/{self.group_name}"
            cluster.emit(trace.CollectiveEntered, node, group, number, kind, shape, self.size())
        cluster.is_broken = True


def _or_default(group: Group | None) -> Group:
    return group or ThisProcess.groups[0]


def _exchange(group: Group | None, kind: str, value: ValueT) -> list[ValueT]:
    """Contribute a value to a collective, and wait for the values of all ranks."""
    group = _or_default(group)
    if group.size() == 1:
        return [value]
    if isinstance(value, Tensor):
        # This rank may overwrite its tensor before the others have read it.
        collective = group.enter(kind, value.shape, value.clone())
    else:
        collective = group.enter(kind, (), value)
    collective.work.wait()
    return cast("list[ValueT]", [collective.values[rank] for rank in group.ranks])


def _enqueue(queue: deque[Posted], tensor: Tensor) -> Work:
    work = Work()
    queue.append(Posted(tensor, work))
    return work


def _deliver(source: Tensor, target: Tensor, work: Work) -> Work:
    target.copy_(source.reshape(target.shape))
    work.complete()
    return work


class Api:
    """The functions of ``torch.distributed`` that SGLang's schedulers call, with torch's names."""

    def init_process_group(self, *_: object, world_size: int, rank: int, **kwargs: object) -> None:
        ThisProcess.rank = rank
        self.new_group(range(world_size))

    def new_group(self, ranks: Iterable[int] | None = None, *_: object, **kwargs: object) -> Group:
        groups = ThisProcess.groups
        group = Group(f"group{len(groups)}", ranks or groups[0].ranks)
        groups.append(group)
        return group

    def is_initialized(self) -> bool:
        return bool(ThisProcess.groups)

    def get_backend(self, group: Group | None = None) -> str:
        return "gloo"

    def get_rank(self, group: Group | None = None) -> int:
        return _or_default(group).rank()

    def get_world_size(self, group: Group | None = None) -> int:
        return _or_default(group).size()

    def get_global_rank(self, group: Group | None, group_rank: int) -> int:
        return _or_default(group).ranks[group_rank]

    def get_process_group_ranks(self, group: Group | None) -> list[int]:
        return list(_or_default(group).ranks)

    # -- collectives

    def barrier(self, group: Group | None = None, **_: object) -> None:
        _exchange(group, "barrier", None)

    monitored_barrier = barrier

    def all_reduce(
        self,
        tensor: Tensor,
        op: distributed.ReduceOp.RedOpType = distributed.ReduceOp.SUM,
        group: Group | None = None,
        **_: object,
    ) -> Work:
        values = _exchange(group, "all_reduce", tensor)
        if len(values) > 1:
            tensor.copy_(functools.reduce(REDUCTIONS[op.name], values))
        return Work(is_done=True)

    def broadcast(self, tensor: Tensor, src: int, group: Group | None = None, **_: object) -> Work:
        values = _exchange(group, "broadcast", tensor)
        if src != ThisProcess.rank:
            tensor.copy_(values[_or_default(group).ranks.index(src)])
        return Work(is_done=True)

    def all_gather(
        self, tensor_list: list[Tensor], tensor: Tensor, group: Group | None = None, **_: object
    ) -> Work:
        values = _exchange(group, "all_gather", tensor)
        for target, value in zip(tensor_list, values, strict=True):
            target.copy_(value)
        return Work(is_done=True)

    def gather(
        self,
        tensor: Tensor,
        gather_list: list[Tensor] | None = None,
        dst: int = 0,
        group: Group | None = None,
        **_: object,
    ) -> Work:
        values = _exchange(group, "gather", tensor)
        for target, value in zip(gather_list or (), values, strict=False):
            target.copy_(value)
        return Work(is_done=True)

    def all_gather_into_tensor(
        self, output_tensor: Tensor, input_tensor: Tensor, group: Group | None = None, **_: object
    ) -> Work:
        values = _exchange(group, "all_gather", input_tensor)
        output_tensor.copy_(torch.stack(values).view(output_tensor.shape))
        return Work(is_done=True)

    all_gather_single = all_gather_into_tensor

    def all_gather_object(
        self, object_list: list[object], obj: object, group: Group | None = None
    ) -> None:
        values = _exchange(group, "all_gather_object", pickle.dumps(obj))
        object_list[:] = map(pickle.loads, values)

    def broadcast_object_list(
        self, object_list: list[object], src: int = 0, group: Group | None = None, **_: object
    ) -> None:
        values = _exchange(group, "broadcast_object_list", pickle.dumps(object_list))
        if src != ThisProcess.rank:
            object_list[:] = pickle.loads(values[_or_default(group).ranks.index(src)])

    def gather_object(
        self,
        obj: object,
        object_gather_list: list[object] | None = None,
        dst: int = 0,
        group: Group | None = None,
    ) -> None:
        self.all_gather_object(object_gather_list or [], obj, group)

    # -- point to point

    def isend(
        self,
        tensor: Tensor,
        dst: int = 0,
        group: Group | None = None,
        tag: int = 0,
        group_dst: int | None = None,
    ) -> Work:
        world = _world()
        group = _or_default(group)
        target = dst if group_dst is None else group.ranks[group_dst]
        channel = Channel(group.group_name, tag, source=ThisProcess.rank, target=target)
        if not world.receives[channel]:
            return _enqueue(world.sends[channel], tensor)
        receive = world.receives[channel].popleft()
        return _deliver(tensor, receive.tensor, receive.work)

    def irecv(
        self,
        tensor: Tensor,
        src: int = 0,
        group: Group | None = None,
        tag: int = 0,
        group_src: int | None = None,
    ) -> Work:
        world = _world()
        group = _or_default(group)
        source = src if group_src is None else group.ranks[group_src]
        channel = Channel(group.group_name, tag, source=source, target=ThisProcess.rank)
        if not world.sends[channel]:
            return _enqueue(world.receives[channel], tensor)
        send = world.sends[channel].popleft()
        return _deliver(send.tensor, tensor, send.work)

    def send(
        self,
        tensor: Tensor,
        dst: int = 0,
        group: Group | None = None,
        tag: int = 0,
        group_dst: int | None = None,
    ) -> None:
        self.isend(tensor, dst, group, tag, group_dst).wait()

    def recv(
        self,
        tensor: Tensor,
        src: int = 0,
        group: Group | None = None,
        tag: int = 0,
        group_src: int | None = None,
    ) -> None:
        self.irecv(tensor, src, group, tag, group_src).wait()

    def batch_isend_irecv(self, operations: list[Operation]) -> list[Work]:
        return [operation.post() for operation in operations]

    def P2POp(  # noqa: N802
        self,
        op: Callable[..., Work],
        tensor: Tensor,
        peer: int,
        group: Group | None = None,
        tag: int = 0,
    ) -> Operation:
        return Operation(tensor, post=functools.partial(op, tensor, peer, group, tag))


def install() -> list[tuple[object, object]]:
    """Return torch's functions, each with its replacement, for ``rebind``."""
    for name in ("world", "groups", "rank"):
        private.variable(ThisProcess, name)
    api = Api()
    public = [name for name in vars(Api) if not name.startswith("_")]
    return [
        (getattr(distributed, name), getattr(api, name))
        for name in public
        if hasattr(distributed, name)
    ]
