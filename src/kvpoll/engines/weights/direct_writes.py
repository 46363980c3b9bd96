"""Notices code that writes a model's parameters without its ``load_weights``.

Torch records no such write: ``parameter.data`` has a version counter of its own, and another
process can write through shared memory. So the values are read again.

* ``Audit`` sums every parameter around one call of unknown code.
* ``Probe`` covers the time between such calls, in which a thread or another process may write. It
  is read for transfers, so each reading has only a piece of each matrix, which shows a whole
  update at once, and the next blocks of a ``Sweep``, which in time shows a change of any value.
"""

from __future__ import annotations

import math
import time
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Mapping
from typing import Final, NamedTuple

import torch
from torch.nn.modules.module import register_module_parameter_registration_hook

from kvpoll.engines.weights import checksums
from kvpoll.engines.weights.digests import NUMBER, Record
from kvpoll.runtime.pools.side_stream import SideStream

PIECE_BYTES: Final = 1024
"""How much of each matrix a probe reads. A step of RL changes about one value in a hundred."""

PROBE_INTERVAL_S: Final = 0.02
"""Transfers within this time share one reading of the probe."""

SWEEP_SHARE: Final = 0.01
"""A reading sweeps for this share of the time since the last one."""

SWEEP_MAX_S: Final = 0.002
"""A reading begins no further block after this time, because a transfer waits for it."""

SWEEP_SPACING: Final = 20
"""One update can be thousands of calls, so a call starts a new sweep only if this many times the
cost of the last start have passed. Otherwise the next transfer starts it.
"""


class _Summed(NamedTuple):
    """Describes a parameter. A new form means that it was unloaded, or packed for a kernel."""

    form: tuple[object, ...]
    checksum: bytes


class Audit:
    """Tells whether one call of unknown code has written parameters outside ``load_weights``.

    A load may change the layer whose number is in the tensor's name. So that layer is checked
    before the load, and summed again after it. From then on, only its parameters in the model's
    ``dtype`` count, because the caller goes on to pack the quantized ones in place.

    A load may also leave a parameter without memory, and fill it later, as vLLM's reload does with
    padded embeddings. Such a parameter is summed when its module gets it back.
    """

    def __init__(self, model: torch.nn.Module, dtype: torch.dtype) -> None:
        self._model = model
        self._dtype = dtype
        self._expected: dict[str, dict[str, _Summed]] = defaultdict(dict)
        for name, parameter in model.named_parameters():
            self._expected[_layer_of(name)][name] = _summed(parameter)
        self._loading: set[str] = set()
        self._unfilled: dict[tuple[torch.nn.Module, str], str] = {}
        self._has_loaded = False
        self._has_seen_write = False
        self._hook = register_module_parameter_registration_hook(self._registered)

    def close(self) -> None:
        """Stop following the model."""
        self._hook.remove()

    def before_tensor(self, name: str) -> None:
        """Check the layer into which ``load_weights`` is about to load this tensor."""
        self._has_loaded = True
        layer = _layer_of(name)
        if _is_expert(name):
            # A layer's experts are one parameter, which is too large to sum for each of them.
            expected = self._expected[layer]
            self._expected[layer] = {key: expected[key] for key in expected if not _is_expert(key)}
        elif layer not in self._loading:
            self._loading.add(layer)
            self._check(layer)

    def after_load(self) -> None:
        """Accept what one call of ``load_weights`` has written."""
        for layer in self._loading:
            parameters = self._parameters(layer)
            self._expected[layer] = {}
            for name, parameter in parameters.items():
                if parameter.dtype == self._dtype:
                    self._expected[layer][name] = _summed(parameter)
                    if parameter.is_meta:
                        self._unfilled[self._place_of(name)] = name
        self._loading.clear()

    def _registered(self, module: torch.nn.Module, attribute: str, value: torch.Tensor) -> None:
        name = self._unfilled.get((module, attribute), "")
        expected = self._expected.get(_layer_of(name), {})
        if name in expected:
            expected[name] = _summed(value)

    def has_found_write(self) -> bool:
        """Check every layer, after the call."""
        for layer in self._expected:
            self._check(layer)
        return self._has_seen_write

    def _check(self, layer: str) -> None:
        for name, parameter in self._parameters(layer).items():
            before = self._expected[layer][name]
            now = _summed(parameter)
            is_part_of_load = self._has_loaded and now.form != before.form
            if now != before and not is_part_of_load:
                self._has_seen_write = True

    def _parameters(self, layer: str) -> dict[str, torch.Tensor]:
        """Look a layer's parameters up by name, since a load may have replaced or removed them."""
        found = {}
        for name in self._expected[layer]:
            module, attribute = self._place_of(name)
            parameter = getattr(module, attribute, None)
            if parameter is not None:
                found[name] = parameter
        return found

    def _place_of(self, name: str) -> tuple[torch.nn.Module, str]:
        owner, _, attribute = name.rpartition(".")
        return self._model.get_submodule(owner), attribute


class _Block(NamedTuple):
    """Names some rows of a parameter, in its memory order."""

    name: str
    first_row: int
    end_row: int


class Sweep:
    """Holds a checksum of every block of some parameters, and compares the blocks in turn."""

    def __init__(self, model: torch.nn.Module, names: Iterable[str]) -> None:
        self._model = model
        self._expected = {
            block: self._checksum(block)
            for name in names
            for block in _blocks_of(name, model.get_parameter(name))
        }
        self._turns = deque(self._expected)

    def has_found_write(self, limit_s: float) -> bool:
        """Compare the next blocks: at least one, and each at most once."""
        until_s = time.monotonic() + limit_s
        for _ in self._expected:
            block = self._turns[0]
            self._turns.rotate(-1)
            if self._checksum(block) != self._expected[block]:
                return True
            if time.monotonic() >= until_s:
                break
        return False

    def _checksum(self, block: _Block) -> bytes:
        """Look the parameter up by name, since a writer may have replaced or removed it."""
        try:
            parameter = self._model.get_parameter(block.name)
        except AttributeError:
            return b""
        rows = _in_memory_order(parameter)[block.first_row : block.end_row]
        return _summed(rows).checksum


class _Reading(NamedTuple):
    """Holds a probe's matrices and pieces, and their state at one value of ``Record.calls``."""

    calls: int
    matrices: list[torch.Tensor]
    addresses: list[int]
    pieces: list[torch.Tensor]
    values: bytes


class Probe:
    """Tells whether the parameters have changed without a load.

    * is_resident: returns False while the engine has given up the memory of the weights.
    * moves_experts: the engine copies experts between ranks or from the host while it serves.
    """

    def __init__(
        self,
        model: torch.nn.Module,
        loaded: Record,
        is_resident: Callable[[], bool],
        moves_experts: bool,
    ) -> None:
        self._model = model
        self._loaded = loaded
        self._is_resident = is_resident
        self._moves_experts = moves_experts
        self._reading: _Reading | None = None
        self._read_at_s = 0.0
        self._sweep: Sweep | None = None
        self._next_sweep_at_s = 0.0
        first = next(model.parameters(), torch.empty(0))
        self._device = first.device
        self._stream = SideStream(first)
        self.restart()

    def is_due(self) -> bool:
        """Return whether a transfer should read the probe again."""
        return time.monotonic() - self._read_at_s >= PROBE_INTERVAL_S

    def has_found_write(self, reads_all: bool) -> bool:
        """Compare the values with the last reading. After a load, start again instead.

        reads_all: finish the sweep. A transfer cannot wait for that.
        """
        reading = self._reading
        if not self._is_resident():
            return False
        if reading is None or reading.calls != self._loaded.calls:
            self.restart()
            return False
        pieces = reading.pieces
        if reading.addresses != [matrix.data_ptr() for matrix in reading.matrices]:
            pieces = list(map(_piece, reading.matrices))
        share_s = min(SWEEP_SHARE * (time.monotonic() - self._read_at_s), SWEEP_MAX_S)
        if self._read(pieces) != reading.values:
            return True
        if self._sweep is None:
            if not reads_all:
                self._start_sweep()
            return False
        with self._stream.until_done():
            return self._sweep.has_found_write(math.inf if reads_all else share_s)

    def restart(self) -> None:
        """Accept the present values."""
        self.stop()
        if not self._is_resident():
            return
        if self._device.type == "cuda":
            torch.cuda.synchronize(self._device)  # An update's copies may still be queued.
        matrices = [
            parameter
            for name, parameter in self._constant_parameters().items()
            if parameter.ndim == 2 and not _is_expert(name)
        ]
        pieces = list(map(_piece, matrices))
        self._reading = _Reading(
            calls=self._loaded.calls,
            matrices=matrices,
            addresses=[matrix.data_ptr() for matrix in matrices],
            pieces=pieces,
            values=self._read(pieces),
        )
        if time.monotonic() >= self._next_sweep_at_s:
            self._start_sweep()

    def stop(self) -> None:
        """Forget the reading, which would keep in memory the parameters that an update replaces."""
        self._reading = None
        self._sweep = None

    def _start_sweep(self) -> None:
        begun_s = time.monotonic()
        with self._stream.until_done():
            self._sweep = Sweep(self._model, self._constant_parameters())
        self._next_sweep_at_s = begun_s + SWEEP_SPACING * (time.monotonic() - begun_s)

    def _constant_parameters(self) -> dict[str, torch.Tensor]:
        """Return the parameters that the engine never writes while it serves.

        Layers that are offloaded, or gathered from other ranks, take turns in one buffer.
        """
        found = {
            name: parameter
            for name, parameter in self._model.named_parameters()
            if parameter.device == self._device
            and _holds_weights(parameter)
            and not (self._moves_experts and _is_expert(name))
        }
        shared = _overlapping(found)
        return {name: parameter for name, parameter in found.items() if name not in shared}

    def _read(self, pieces: list[torch.Tensor]) -> bytes:
        self._read_at_s = time.monotonic()
        if not pieces:
            return b""
        with self._stream.until_done():
            return torch.cat(pieces).cpu().numpy().tobytes()


def _layer_of(name: str) -> str:
    """Return the number of a tensor's layer, or "" if it is outside the layers."""
    number = NUMBER.search(name)
    return number[0] if number else ""


def _is_expert(name: str) -> bool:
    return "expert" in name


def _holds_weights(parameter: torch.Tensor) -> bool:
    """Return False for a single scale and a vector of integers, which kernels may write."""
    is_vector_of_floats = parameter.ndim == 1 and parameter.is_floating_point()
    return parameter.numel() > 1 and (parameter.ndim > 1 or is_vector_of_floats)


def _overlapping(parameters: Mapping[str, torch.Tensor]) -> set[str]:
    """Return the names of the parameters that share memory with another."""
    found = set()
    furthest_end, furthest_name = 0, ""
    for name in sorted(parameters, key=lambda name: parameters[name].data_ptr()):
        start = parameters[name].data_ptr()
        if start < furthest_end:
            found |= {name, furthest_name}
        end = start + parameters[name].nbytes
        if end > furthest_end:
            furthest_end, furthest_name = end, name
    return found


def _blocks_of(name: str, parameter: torch.Tensor) -> list[_Block]:
    """Cut a parameter into blocks of whole rows, each about one chunk of a checksum."""
    rows = len(_in_memory_order(parameter))
    values = checksums.HOST_CHUNK if parameter.is_cpu else checksums.DEVICE_CHUNK
    step = max(1, rows * values // parameter.numel())
    return [_Block(name, first, first + step) for first in range(0, rows, step)]


def _in_memory_order(parameter: torch.Tensor) -> torch.Tensor:
    """Permute a parameter so that reading it needs no copy."""
    return parameter.data.permute(sorted(range(parameter.ndim), key=parameter.stride, reverse=True))


def _summed(parameter: torch.Tensor) -> _Summed:
    form = parameter.shape, parameter.dtype, parameter.is_meta
    if parameter.is_meta or not parameter.numel():
        return _Summed(form, b"")
    return _Summed(form, checksums.of_tensor(_in_memory_order(parameter), parameter.dtype))


def _piece(matrix: torch.Tensor) -> torch.Tensor:
    """Return a view of the first bytes of a matrix's middle row."""
    rows = _in_memory_order(matrix)
    return rows[len(rows) // 2].view(torch.uint8)[:PIECE_BYTES]
