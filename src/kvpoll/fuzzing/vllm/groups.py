"""The process groups of vLLM's workers, and the collectives of ``torch.distributed`` over them."""

from __future__ import annotations

import itertools
import pickle
from typing import Any, Final

import torch
from vllm.distributed import parallel_state

from kvpoll.fuzzing.checks import gaps
from kvpoll.fuzzing.virtual.kernel import Signal, rest

MISSING: Final = (
    "all_gather", "all_gather_into_tensor", "all_to_all", "all_to_all_single", "gather",
    "gather_object", "irecv", "isend", "new_group", "recv", "reduce", "reduce_scatter",
    "reduce_scatter_tensor", "scatter", "send",
)  # fmt: skip
"""The functions of ``torch.distributed`` that have no stand-in."""


class Answers:
    """One value from each of ``count`` ranks."""

    def __init__(self, count: int) -> None:
        self._count, self._values, self._complete = count, dict[int, bytes](), Signal()

    def give(self, rank: int, value: Any) -> None:
        """Add a rank's value."""
        self._values[rank] = pickle.dumps(value)
        if len(self._values) == self._count:
            self._complete.notify()

    def take(self) -> list[Any]:
        """Wait for all values."""
        rest(lambda: len(self._values) == self._count, self._complete)
        return [pickle.loads(self._values[rank]) for rank in range(self._count)]


class Group(gaps.StandIn):
    """One rank's ``GroupCoordinator``, and its process groups. rounds: shared by all ranks of the
    group.
    """

    real = parallel_state.GroupCoordinator

    def __init__(self, ranks: list[int], rank: int, rounds: dict[int, Answers]) -> None:
        self.ranks, self.world_size, self.rank_in_group = ranks, len(ranks), ranks.index(rank)
        self.rank = self.local_rank = rank
        self.first_rank, self.last_rank = ranks[0], ranks[-1]
        self.is_first_rank, self.is_last_rank = rank == ranks[0], rank == ranks[-1]
        self.prev_rank, self.next_rank = (
            ranks[(self.rank_in_group + by) % len(ranks)] for by in (-1, 1)
        )
        self._rounds, self._numbers = rounds, itertools.count()
        self.cpu_group = self.device_group = self
        self.device = torch.device("cpu")

    def all_gather_object(self, obj: Any) -> list[Any]:
        answers = self._rounds.setdefault(next(self._numbers), Answers(self.world_size))
        answers.give(self.rank_in_group, obj)
        return answers.take()

    def broadcast_object(self, obj: Any = None, src: int = 0) -> Any:
        return self.all_gather_object(obj)[src]

    def broadcast_object_list(
        self, obj_list: list[Any], src: int = 0, group: Any = None
    ) -> list[Any]:
        obj_list[:] = self.broadcast_object(obj_list, src)
        return obj_list

    def broadcast(self, input_: Any, src: int = 0) -> Any:
        return input_.copy_(self._tensors(input_)[src])

    def all_gather(self, input_: Any, dim: int = -1) -> Any:
        return torch.cat(self._tensors(input_), dim)

    def all_reduce(self, input_: Any) -> Any:
        return sum(self._tensors(input_))

    def barrier(self) -> None:
        self.all_gather_object(None)

    def _tensors(self, own: Any) -> list[Any]:
        return self.all_gather_object(own.clone())  # a view would be pickled with its whole storage


def _or_world(group: Group | None) -> Group:
    return group or parallel_state.get_world_group()


def all_reduce(
    tensor: Any, op: Any = torch.distributed.ReduceOp.SUM, group: Group | None = None
) -> None:
    """As in ``torch.distributed``."""
    values = torch.tensor(_or_world(group).all_gather_object(tensor.tolist()))
    tensor.copy_(
        getattr(values, {"MIN": "amin", "MAX": "amax", "SUM": "sum", "PRODUCT": "prod"}[op.name])(0)
    )


def all_gather_object(object_list: list[Any], obj: Any, group: Group | None = None) -> None:
    """As in ``torch.distributed``."""
    object_list[:] = _or_world(group).all_gather_object(obj)


def broadcast(tensor: Any, src: int = 0, group: Group | None = None) -> None:
    """As in ``torch.distributed``, where src is a rank of the world."""
    _or_world(group).broadcast(tensor, _or_world(group).ranks.index(src))


def broadcast_object_list(object_list: list[Any], src: int = 0, group: Group | None = None) -> None:
    """As in ``torch.distributed``."""
    _or_world(group).broadcast_object_list(object_list, _or_world(group).ranks.index(src))


def barrier(group: Group | None = None) -> None:
    """As in ``torch.distributed``."""
    _or_world(group).barrier()


COLLECTIVES: Final = (all_reduce, all_gather_object, broadcast, broadcast_object_list, barrier)


def install() -> None:
    """Replace the collectives of ``torch.distributed``."""
    vars(torch.distributed).update({each.__name__: each for each in COLLECTIVES})
    vars(torch.distributed).update(
        {name: gaps.missing(f"torch.distributed.{name}") for name in MISSING}
    )
