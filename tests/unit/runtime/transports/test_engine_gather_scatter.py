"""What ``cuda_ipc`` has torch do on a GPU, done on CPU tensors: it copies what the plan says."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import example, given
from support.copied_memory import Memory, copies_of, disjoint_copies, expected

from kvpoll.runtime.transports.interface import Copies
from kvpoll.runtime.transports.plans.ranges import plan_of

torch = pytest.importorskip("torch", reason="torch is not installed")

from kvpoll.runtime.transports.gpu import cuda_device  # noqa: E402


def copied(source: Memory, copies: Copies) -> np.ndarray:
    target = Memory(seed=None)
    sides = [[torch.from_numpy(region) for region in side.regions] for side in (source, target)]
    cuda_device.copy_ranges(plan_of(copies, source.space, target.space), *sides)
    return target.bytes


@given(disjoint_copies())
@example(copies_of([(0, 2048, 2048), (2048, 0, 2048)]))
def test_torch_copies_what_the_plan_says(copies: Copies) -> None:
    source = Memory(seed=1)
    assert (copied(source, copies) == expected(source.bytes, copies)).all()


def test_pages_are_copied_at_once_however_many_follow_one_another(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A run of pages is one range: they are of several lengths, and begin at no multiple of their
    own.
    """
    copies, source = copies_of([(64, 128, 64), (192, 320, 192), (512, 0, 128)]), Memory(seed=1)
    monkeypatch.setattr(cuda_device, "GATHERED_BYTES", 256)
    monkeypatch.setattr(
        torch.Tensor, "copy_", lambda *given, **named: pytest.fail("range by range")
    )
    assert (copied(source, copies) == expected(source.bytes, copies)).all()
