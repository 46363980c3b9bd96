"""A toy engine whose mistake is in one step of a long recovery, with functions of each kind that
run or do not.
"""

from toy_engines import Correct


class LeaksInOneStep(Correct):
    """After a failed transfer, decode recomputes for 30 steps. An abort in the one that swaps
    buffers leaks one.
    """

    title, faults, buffers = "toy 1.0, recovery", ("transfer_fail",), 0

    def decode(self, agent, pool, job):
        yield from super().decode(agent, pool, job)
        if self.ended[-1][2] not in (None, "aborted"):
            ended = self.ended.pop()
            yield from self.recompute(job)
            self.ended.append(ended)

    def recompute(self, job):
        def is_aborted():
            """Runs, as a closure with a docstring."""
            return ("decode", job) in self.aborted

        for step in range(30):
            self.is_active = True
            if is_aborted():
                return
            if step == 24:
                self.buffers += 1
            self.buffers -= step == 25
            yield True

    def held(self):
        def unused():
            return {}

        return {"D0": {"buffers": self.buffers}}

    async def shut_down(self):
        self.buffers = 0
