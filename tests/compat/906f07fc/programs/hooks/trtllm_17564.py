"""NVIDIA/TensorRT-LLM#17564: an idle prefill engine does not poll its finished transfers."""

from kvpoll.sim.hooks import Chunk, Pages, Pair, PrefillHooks


class ReapsOnlyAfterForward(PrefillHooks):
    """finished transfers are reaped only at the end of a forward pass"""

    def __init__(self) -> None:
        self.finished: list[tuple[Pair, Pages]] = []

    def free(self, pair: Pair, pages: Pages) -> None:
        self.finished.append((pair, pages))

    def computed(self, chunk: Chunk) -> None:
        while self.finished:
            super().free(*self.finished.pop())
        super().computed(chunk)
