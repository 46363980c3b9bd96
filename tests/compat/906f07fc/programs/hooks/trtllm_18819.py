"""After NVIDIA/TensorRT-LLM#18819: a field of the aux row arrives empty, and decode uses it."""

from kvpoll.sim.hooks import AuxRow, DecodeHooks, Job


class TrustsAuxRow(DecodeHooks):
    """decode starts to generate without checking the aux row"""

    def check_row(self, job: Job, row: AuxRow) -> bool:
        return True
