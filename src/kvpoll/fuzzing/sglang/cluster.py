"""Declares what an SGLang rank needs from its cluster, so that it need not import the driver."""

from __future__ import annotations

from abc import abstractmethod
from typing import TYPE_CHECKING, ClassVar

from kvpoll.fuzzing.backend.declaration import Backend
from kvpoll.fuzzing.case import Node
from kvpoll.fuzzing.playing.cluster import Job
from kvpoll.fuzzing.playing.engine_cluster import EngineCluster

if TYPE_CHECKING:
    from kvpoll.fuzzing.sglang.collectives import World


class SGLangCluster(EngineCluster):
    """The state that the ranks of one case share.

    * backend: their ``--disaggregation-transfer-backend``.
    * jobs: by their number.
    * worlds: the collectives of each engine, by its first rank.
    * reopened: the rooms of retracted requests.
    """

    suite: ClassVar[Backend]
    backend: ClassVar[str]
    jobs: dict[int, Job]
    worlds: dict[Node, World]
    reopened: set[int | None]

    def job_of(self, rid: str) -> Job:
        """Return the job that has this request id in SGLang."""
        return self.jobs[int(rid.rpartition("-")[2])]

    @abstractmethod
    def mark_active(self, node: Node) -> None:
        """Note that a rank has got input or has computed, so its engine is not idle."""

    @abstractmethod
    def has_work(self, node: Node) -> bool:
        """Return whether any rank of a node's engine is not idle."""
