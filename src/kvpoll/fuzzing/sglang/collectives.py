"""``torch.distributed`` between virtual processes. As with Gloo, a send is complete when its
receive has been posted.

Ranks that enter different collectives violate S7, and the case ends there.
"""

from __future__ import annotations

import functools
import pickle
from collections import defaultdict, deque
from collections.abc import Callable, Iterable
from types import SimpleNamespace
from typing import Any, ClassVar, Final

import torch
import torch.distributed as distributed

from kvpoll.fuzzing.playing.cluster import Cluster
from kvpoll.fuzzing.virtual import private
from kvpoll.fuzzing.virtual.kernel import Signal, current, rest
from kvpoll.spec import trace

REDUCTIONS: Final[dict[str, Any]] = {"SUM": torch.add, "MIN": torch.minimum, "MAX": torch.maximum}


class World:
    """What the ranks of one engine share."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.meetings: dict[tuple[str, int], tuple[Any, dict[int, Any], Work]] = {}
        self.unmatched: defaultdict[Any, deque[tuple[Any, Work]]] = defaultdict(deque)


class Own:
    """The state of the calling process. groups: the first has all ranks."""

    world: ClassVar[Any] = None
    groups: ClassVar[list[Group]] = []
    rank = 0


class Work:
    """An operation that another rank completes."""

    def __init__(self, is_done: bool = False) -> None:
        self._is_done, self._changed = is_done, Signal()

    def is_completed(self) -> bool:
        return self._is_done

    def complete(self) -> None:
        self._is_done = True
        self._changed.notify()

    def wait(self, *_: Any) -> bool:
        if not self._is_done:
            rest(self.is_completed, self._changed)
        return True


class Group:
    """One rank's handle of a process group."""

    def __init__(self, name: str, ranks: Iterable[int]) -> None:
        self.group_name, self.ranks, self._entered = name, sorted(ranks), 0

    def size(self) -> int:
        return len(self.ranks)

    def rank(self) -> int:
        return self.ranks.index(Own.rank) if Own.rank in self.ranks else -1

    def enter(
        self, kind: str, shape: Iterable[int] = (), value: Any = None
    ) -> tuple[dict[int, Any], Work]:
        """Enter the next collective. Returns the values by rank, which are all there when the work
        is complete.
        """
        world, key, own = (
            Own.world,
            (self.group_name, self._entered),
            (current().name, kind, tuple(shape)),
        )
        self._entered += 1
        first, values, work = world.meetings.setdefault(key, (own, {}, Work()))
        if first[1:] != own[1:]:
            for node, *entry in (first, own):
                group = f"{trace.engine_of(node)}/{self.group_name}"
                world.cluster.emit(
                    trace.CollectiveEntered, node, group, key[1], *entry, self.size()
                )
            world.cluster.is_broken = True
            return values, work
        values[Own.rank] = value
        if len(values) == self.size():
            del world.meetings[key]
            work.complete()
        return values, work


def _group(given: Group | None) -> Group:
    return given or Own.groups[0]


def _exchange(given: Group | None, kind: str, value: Any = None) -> list[Any]:
    """The tensors or bytes of all ranks of a group."""
    if (group := _group(given)).size() == 1:
        return [value]
    values, work = group.enter(
        kind, *((value.shape, value.clone()) if torch.is_tensor(value) else ((), value))
    )
    work.wait()
    return [values[rank] for rank in group.ranks]


def _match(is_send: bool, tensor: Any, peer: int, group: Group | None, tag: int) -> Work:
    channel = _group(group).group_name, tag, (Own.rank, peer) if is_send else (peer, Own.rank)
    world: World = Own.world
    if not (posted := world.unmatched[channel, not is_send]):
        world.unmatched[channel, is_send].append((tensor, work := Work()))
        return work
    other, work = posted.popleft()
    source, target = (tensor, other) if is_send else (other, tensor)
    target.copy_(source.reshape(target.shape))
    work.complete()
    return work


class Api:
    """The functions of ``torch.distributed`` that SGLang's schedulers call, with torch's names and
    parameters.
    """

    def init_process_group(self, *_: Any, world_size: int, rank: int, **more: Any) -> None:
        Own.rank = rank
        self.new_group(range(world_size))

    def new_group(self, ranks: Iterable[int] | None = None, *_: Any, **more: Any) -> Group:
        Own.groups.append(Group(f"group{len(Own.groups)}", ranks or Own.groups[0].ranks))
        return Own.groups[-1]

    def is_initialized(self) -> bool:
        return bool(Own.groups)

    def get_backend(self, group: Any = None) -> str:
        return "gloo"

    def get_rank(self, group: Any = None) -> int:
        return _group(group).rank()

    def get_world_size(self, group: Any = None) -> int:
        return _group(group).size()

    def get_global_rank(self, group: Any, group_rank: int) -> int:
        return _group(group).ranks[group_rank]

    def get_process_group_ranks(self, group: Any) -> list[int]:
        return list(_group(group).ranks)

    def barrier(self, group: Any = None, **_: Any) -> None:
        _exchange(group, "barrier")

    monitored_barrier = barrier

    def all_reduce(
        self, tensor: Any, op: Any = distributed.ReduceOp.SUM, group: Any = None, **_: Any
    ) -> Work:
        if len(values := _exchange(group, "all_reduce", tensor)) > 1:
            tensor.copy_(functools.reduce(REDUCTIONS[op.name], values))
        return Work(True)

    def broadcast(self, tensor: Any, src: int, group: Any = None, **_: Any) -> Work:
        values = _exchange(group, "broadcast", tensor)
        if src != Own.rank:
            tensor.copy_(values[_group(group).ranks.index(src)])
        return Work(True)

    def all_gather(self, tensor_list: list[Any], tensor: Any, group: Any = None, **_: Any) -> Work:
        for target, value in zip(tensor_list, _exchange(group, "all_gather", tensor), strict=True):
            target.copy_(value)
        return Work(True)

    def gather(
        self, tensor: Any, gather_list: Any = None, dst: int = 0, group: Any = None, **_: Any
    ) -> Work:
        for target, value in zip(
            gather_list or (), _exchange(group, "gather", tensor), strict=False
        ):
            target.copy_(value)
        return Work(True)

    def all_gather_into_tensor(
        self, output_tensor: Any, input_tensor: Any, group: Any = None, **_: Any
    ) -> Work:
        output_tensor.copy_(
            torch.stack(_exchange(group, "all_gather", input_tensor)).view(output_tensor.shape)
        )
        return Work(True)

    all_gather_single = all_gather_into_tensor

    def all_gather_object(self, object_list: list[Any], obj: Any, group: Any = None) -> None:
        object_list[:] = map(pickle.loads, _exchange(group, "all_gather_object", pickle.dumps(obj)))

    def broadcast_object_list(
        self, object_list: list[Any], src: int = 0, group: Any = None, **_: Any
    ) -> None:
        values = _exchange(group, "broadcast_object_list", pickle.dumps(object_list))
        if src != Own.rank:
            object_list[:] = pickle.loads(values[_group(group).ranks.index(src)])

    def gather_object(
        self, obj: Any, object_gather_list: Any = None, dst: int = 0, group: Any = None
    ) -> None:
        self.all_gather_object(object_gather_list or [], obj, group)

    def isend(
        self,
        tensor: Any,
        dst: int = 0,
        group: Any = None,
        tag: int = 0,
        group_dst: int | None = None,
    ) -> Work:
        return _match(
            True, tensor, dst if group_dst is None else _group(group).ranks[group_dst], group, tag
        )

    def irecv(
        self,
        tensor: Any,
        src: int = 0,
        group: Any = None,
        tag: int = 0,
        group_src: int | None = None,
    ) -> Work:
        return _match(
            False, tensor, src if group_src is None else _group(group).ranks[group_src], group, tag
        )

    def send(self, *arguments: Any, **more: Any) -> None:
        self.isend(*arguments, **more).wait()

    def recv(self, *arguments: Any, **more: Any) -> None:
        self.irecv(*arguments, **more).wait()

    def P2POp(  # noqa: N802
        self, op: Callable[..., Work], tensor: Any, peer: int, group: Any = None, tag: int = 0
    ) -> Any:
        return SimpleNamespace(tensor=tensor, post=functools.partial(op, tensor, peer, group, tag))

    def batch_isend_irecv(self, operations: list[Any]) -> list[Work]:
        return [each.post() for each in operations]


def install() -> list[tuple[Any, Any]]:
    """Returns torch's functions, each with its replacement, for ``rebind``."""
    for name in ("world", "groups", "rank"):
        private.variable(Own, name)
    names = [name for name in vars(Api) if name[0] != "_" and hasattr(distributed, name)]
    return [(getattr(distributed, name), getattr(Api(), name)) for name in names]
