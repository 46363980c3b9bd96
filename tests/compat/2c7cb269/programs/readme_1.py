from kvpoll import sim
from kvpoll.testing import assert_holds

assert_holds(sim.run("sglang-24772", values={"waiting_timeout_s": 30}, seed=7))
