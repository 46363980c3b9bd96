"""The process groups of vLLM's workers, and the collectives of ``torch.distributed`` over them."""

from __future__ import annotations

import itertools
import pickle
from collections.abc import Callable
from typing import Any, Final, TypeVar

import torch
from torch import Tensor
from vllm.distributed import parallel_state

from kvpoll.fuzzing.checks import gaps
from kvpoll.fuzzing.virtual.kernel import Signal, rest

MISSING: Final = (
    "all_gather", "all_gather_into_tensor", "all_to_all", "all_to_all_single", "gather",
    "gather_object", "irecv", "isend", "new_group", "recv", "reduce", "reduce_scatter",
    "reduce_scatter_tensor", "scatter", "send",
)  # fmt: skip
"""The functions of ``torch.distributed`` that have no stand-in."""


REDUCTIONS: Final = {"MIN": "amin", "MAX": "amax", "SUM": "sum", "PRODUCT": "prod"}
"""The method of a tensor for each ``ReduceOp``."""

ValueT = TypeVar("ValueT")


class Answers:
    """One value from each of ``count`` ranks. The values are pickled, as between processes."""

    def __init__(self, count: int) -> None:
        self._count = count
        self._values: dict[int, bytes] = {}
        self._completed = Signal()

    def give(self, rank: int, value: object) -> None:
        """Add a rank's value."""
        self._values[rank] = pickle.dumps(value)
        if self._is_complete():
            self._completed.notify()

    def take(self) -> list[Any]:
        """Wait for all values, and return them in the order of the ranks."""
        rest(self._is_complete, self._completed)
        return [pickle.loads(self._values[rank]) for rank in range(self._count)]

    def _is_complete(self) -> bool:
        return len(self._values) == self._count


class Group(gaps.StandIn):
    """One rank's ``GroupCoordinator``, which also serves as its process groups.

    rounds: the group's collectives by their number. All of its ranks share this dictionary.
    """

    real = parallel_state.GroupCoordinator

    def __init__(self, ranks: list[int], rank: int, rounds: dict[int, Answers]) -> None:
        self.ranks = ranks
        self.world_size = len(ranks)
        self.rank = rank
        self.local_rank = rank
        self.rank_in_group = ranks.index(rank)
        self.first_rank = ranks[0]
        self.last_rank = ranks[-1]
        self.is_first_rank = rank == self.first_rank
        self.is_last_rank = rank == self.last_rank
        self.prev_rank = ranks[(self.rank_in_group - 1) % len(ranks)]
        self.next_rank = ranks[(self.rank_in_group + 1) % len(ranks)]
        self.cpu_group = self
        self.device_group = self
        self.device = torch.device("cpu")
        self._rounds = rounds
        self._round_numbers = itertools.count()

    def all_gather_object(self, obj: ValueT) -> list[ValueT]:
        answers = self._rounds.setdefault(next(self._round_numbers), Answers(self.world_size))
        answers.give(self.rank_in_group, obj)
        return answers.take()

    def broadcast_object(self, obj: object = None, src: int = 0) -> object:
        return self.all_gather_object(obj)[src]

    def broadcast_object_list(
        self, obj_list: list[object], src: int = 0, group: Group | None = None
    ) -> list[object]:
        obj_list[:] = self.all_gather_object(obj_list)[src]
        return obj_list

    def broadcast(self, input_: Tensor, src: int = 0) -> Tensor:
        return input_.copy_(self._gather_tensors(input_)[src])

    def all_gather(self, input_: Tensor, dim: int = -1) -> Tensor:
        return torch.cat(self._gather_tensors(input_), dim)

    def all_reduce(self, input_: Tensor) -> Tensor | int:
        return sum(self._gather_tensors(input_))

    def barrier(self) -> None:
        self.all_gather_object(None)

    def _gather_tensors(self, tensor: Tensor) -> list[Tensor]:
        # A view would be pickled with its whole storage.
        return self.all_gather_object(tensor.clone())


def _or_world(group: Group | None) -> Group:
    return group or parallel_state.get_world_group()


def all_reduce(
    tensor: Tensor,
    op: torch.distributed.ReduceOp.RedOpType = torch.distributed.ReduceOp.SUM,
    group: Group | None = None,
) -> None:
    """Replace a tensor by its reduction over the ranks."""
    by_rank = torch.tensor(_or_world(group).all_gather_object(tensor.tolist()))
    reduce = getattr(by_rank, REDUCTIONS[op.name])
    tensor.copy_(reduce(0))


def all_gather_object(object_list: list[object], obj: object, group: Group | None = None) -> None:
    """Fill a list with the object of each rank."""
    object_list[:] = _or_world(group).all_gather_object(obj)


def broadcast(tensor: Tensor, src: int = 0, group: Group | None = None) -> None:
    """Replace a tensor by that of ``src``, which is a rank of the world and not of the group."""
    group = _or_world(group)
    group.broadcast(tensor, group.ranks.index(src))


def broadcast_object_list(
    object_list: list[object], src: int = 0, group: Group | None = None
) -> None:
    """Replace a list's items by those of ``src``, which is a rank of the world."""
    group = _or_world(group)
    group.broadcast_object_list(object_list, group.ranks.index(src))


def barrier(group: Group | None = None) -> None:
    """Wait for all ranks."""
    _or_world(group).barrier()


COLLECTIVES: Final[dict[str, Callable[..., None]]] = {
    "all_reduce": all_reduce,
    "all_gather_object": all_gather_object,
    "broadcast": broadcast,
    "broadcast_object_list": broadcast_object_list,
    "barrier": barrier,
}
"""The stand-ins, by their names in ``torch.distributed``."""


def install() -> None:
    """Replace the collectives of ``torch.distributed``."""
    vars(torch.distributed).update(COLLECTIVES)
    for name in MISSING:
        setattr(torch.distributed, name, gaps.missing(f"torch.distributed.{name}"))
