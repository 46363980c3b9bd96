"""The small scenarios in which the mutants are caught."""

from __future__ import annotations

from typing import Final


def _one_request(at_s: float = 1.0, input_tokens: int = 4000) -> str:
    return f"""
[workload]
kind = "requests"
requests = [{{ at_s = {at_s}, input_tokens = {input_tokens}, output_tokens = 16 }}]
"""


def _two_requests(first_output_tokens: int = 200, stages: int = 1, decode_pages: int = 12) -> str:
    """Return two requests of 8 pages each. With 12 pages, the second waits for the first's."""
    return f"""
[workload]
kind = "requests"
requests = [
  {{ at_s = 1.0, input_tokens = 4000, output_tokens = {first_output_tokens} }},
  {{ at_s = 1.5, input_tokens = 4000, output_tokens = 16 }},
]
[topology.prefill]
pp = {stages}
kv_pages = 12
[topology.decode]
kv_pages = {decode_pages}
"""


def _late_write(late_s: float = 2.0, target: str = "P0") -> str:
    """Return the faults that delay the first request's write, and abort that request meanwhile."""
    return f"""
[[fault]]
kind = "write_late"
target = "{target}"
for_s = 1.4
share = 1.0
late_s = {late_s}
[[fault]]
kind = "prefill_abort"
for_s = 1.4
share = 1.0
after_s = 0.2
"""


def _loss(sender: str, message: str) -> str:
    return f"""
[[fault]]
kind = "message_loss"
target = "{sender}"
message = "{message}"
"""


ONE: Final = _one_request()
TWO: Final = _two_requests()

LATE_READS: Final = """
[topology]
transport = "nvlink"
ends_reads = false
"""

SLOW_PREFILL: Final = """
[[fault]]
kind = "message_delay"
target = "P0"
at_s = 1.1
for_s = 1
delay_s = 1.0
"""

SMALL: Final = {
    "one request": ONE,
    "a prompt of two chunks": _one_request(input_tokens=12000),
    "two pipeline stages": ONE + "[topology.prefill]\npp = 2\n",
    "two windows": ONE + "[topology.groups]\nnear = { tokens = 512 }\nfar = { tokens = 512 }\n",
    "two data-parallel replicas": ONE + "[topology.prefill]\ndp = 2\n",
    "a late write, and its request is given up": TWO + _late_write(),
    "a late write of one of two stages": (
        _two_requests(stages=2, decode_pages=24) + _late_write(target="P0/pp1")
    ),
    "rooms are used again while they are alive": """
[workload]
kind = "poisson"
rate_per_s = 10
input_tokens = 4000
output_tokens = 64
until_s = 3
[[fault]]
kind = "room_reuse"
share = 0.5
""",
    "a scheduler hangs for ten minutes": _one_request(input_tokens=80000) + """
[timing]
hostile_s = 600
[[fault]]
kind = "scheduler_pause"
target = "P0"
at_s = 1.5
""",
    "the first message is lost": ONE + _loss("D0", "Metadata"),
    "the last message is lost": ONE + _loss("P0", "Status"),
    "the metadata for a rank that writes nothing is lost": ONE + """
[topology]
adapter = "vllm"
mla = true
prefill = { tp = 2 }
[timing]
hostile_s = 45
[[fault]]
kind = "partition"
target = "P0/tp1"
peer = "D0"
at_s = 0.5
""",
    "a late read, and its request is given up": TWO + _late_write(late_s=0.7) + LATE_READS,
    "a read ends before prefill's failure is known": (
        ONE + _late_write(late_s=0.5) + LATE_READS + SLOW_PREFILL
    ),
    "a stuck write holds the pages that another request needs": """
[topology]
transport = "nixl"
[timing]
hostile_s = 90
"""
    + _two_requests(decode_pages=16)
    + _late_write(late_s=80),
    "a grant is lost": ONE + _loss("D0", "WriteGrant") + """
[topology]
transport = "unfenced"
""",
    "the bootstrap server forgets a DP rank": ONE + """
[topology]
load_balance = "total_requests"
prefill = { dp = 2 }
[[fault]]
kind = "bootstrap_amnesia"
target = "B0"
trigger = { event = "Answered", route = "POST /register_dp_rank" }
for_s = 1
""",
    "two decode engines wait in one room": """
[topology]
adapter = "sglang"
decode = { count = 2 }
[workload]
kind = "requests"
requests = [
  { at_s = 1.0, input_tokens = 4000, output_tokens = 16, room = 7 },
  { at_s = 1.0, input_tokens = 4000, output_tokens = 16, room = 7 },
]
[[fault]]
kind = "message_delay"
target = "P0"
for_s = 2
delay_s = 0.3
[[fault]]
kind = "message_delay"
target = "D0"
for_s = 2
delay_s = 0.6
[[fault]]
kind = "message_delay"
target = "R"
at_s = 1.001
for_s = 1
delay_s = 1.0
""",
    "two writers pair one room's decodes in opposite orders": """
[topology]
counts_attempts = false
prefill = { tp = 2 }
decode = { count = 2 }
[workload]
kind = "requests"
requests = [
  { at_s = 1.0, input_tokens = 512, output_tokens = 2, room = 7 },
  { at_s = 1.05, input_tokens = 512, output_tokens = 2, room = 7 },
]
[[fault]]
kind = "router_lag"
at_s = 1.04
prefill_s = 0.6
[[fault]]
kind = "link_lag"
target = "D0"
peer = "P0/tp1"
for_s = 2
delay_s = 0.3
""",
    "an attempt comes again after decode's tombstone": ONE + """
[timing]
hostile_s = 40
[[fault]]
kind = "leg_repeat"
delay_s = 30
""",
    "writes fail": ONE + """
[[fault]]
kind = "write_fail"
target = "P0"
for_s = 5
share = 1.0
""",
    "one of two prefill ranks has a slow link": ONE + """
[topology.prefill]
tp = 2
[[fault]]
kind = "slow_link"
target = "P0/tp1"
for_s = 10
factor = 20
""",
    "a write takes longer than any deadline": ONE + """
[[fault]]
kind = "write_late"
target = "P0"
for_s = 5
share = 1.0
late_s = 300
""",
    "prefill fails a request for which decode has no memory": TWO + """
[topology]
adapter = "vllm"
[[fault]]
kind = "pp_abort"
target = "P0"
at_s = 1.4
for_s = 10
after_s = 1.5
""",
    "the bootstrap server loses its memory": _one_request(at_s=15.0) + """
[[fault]]
kind = "bootstrap_amnesia"
target = "B0"
at_s = 5
for_s = 3
""",
    "the bootstrap server is late": _one_request(at_s=15.0) + """
[timing]
hostile_s = 60
[[fault]]
kind = "bootstrap_late"
target = "B0"
for_s = 20
""",
    "prefill drains before decode has looked it up": ONE + """
[[fault]]
kind = "drain"
target = "P0"
at_s = 1.0001
for_s = 10
""",
    "the bootstrap server is slow": ONE + """
[[fault]]
kind = "bootstrap_slow"
target = "B0"
at_s = 0.5
for_s = 5
slow_s = 2
""",
    "decode has no memory for two minutes": _two_requests(first_output_tokens=4500) + """
[timing]
hostile_s = 160
""",
    "decode has no memory for an hour": _two_requests(first_output_tokens=120_000) + """
[timing]
hostile_s = 4000
""",
    "decode aborts thousands of requests that prefill never gets": """
[topology]
adapter = "sglang"
prefill = { idle_s = 0.05 }
[workload]
kind = "poisson"
rate_per_s = 250
input_tokens = 100
output_tokens = 1
until_s = 18
[[fault]]
kind = "prefill_rejection"
for_s = 17.5
share = 1.0
after_s = 0.1
""",
    "one of two decode engines is paused": """
[topology]
decode = { count = 2 }
[workload]
kind = "poisson"
rate_per_s = 1
input_tokens = 4000
output_tokens = 16
[timing]
hostile_s = 40
[[fault]]
kind = "pause"
target = "D1"
at_s = 2
""",
    "a partition outlasts decode's tombstone": ONE + """
[topology]
adapter = "vllm"
[timing]
hostile_s = 40
[[fault]]
kind = "partition"
target = "P0"
peer = "D0"
[[fault]]
kind = "client_abort"
share = 1.0
after_s = 1.0
""",
    "decode is paused for longer than prefill's tombstone": ONE + """
[timing]
hostile_s = 400
[[fault]]
kind = "pause"
target = "D0"
trigger = { event = "Addressed" }
""",
    "decode gets a request after its DP rank has expired": ONE + """
[topology]
adapter = "sglang"
load_balance = "total_requests"
prefill = { dp = 2 }
[timing]
hostile_s = 270
[[fault]]
kind = "pause"
target = "D0"
""",
    "prefill never hears of a request": ONE + """
[timing]
hostile_s = 200
[[fault]]
kind = "partition"
target = "P0"
peer = "R"
at_s = 0.5
for_s = 199
""",
    "a server is asked for a rank that it does not know": ONE + """
[timing]
hostile_s = 200
[topology]
load_balance = "total_requests"
[topology.prefill]
dp = 2
[[fault]]
kind = "partition"
target = "P0"
peer = "R"
at_s = 0.5
for_s = 199
""",
    "a wide prefill is briefly cut off": ONE + """
[topology.prefill]
tp = 8
pp = 3
[[fault]]
kind = "message_drop"
target = "P0"
trigger = { event = "Reserved", node = "D0" }
for_s = 0.05
""",
    "decode can allocate nothing": """
[workload]
kind = "requests"
requests = [
  { at_s = 1, input_tokens = 512, output_tokens = 2 },
  { at_s = 5, input_tokens = 512, output_tokens = 2 },
  { at_s = 9, input_tokens = 512, output_tokens = 2 },
  { at_s = 13, input_tokens = 512, output_tokens = 2 },
  { at_s = 17, input_tokens = 512, output_tokens = 2 },
]
[[fault]]
kind = "allocation_failure"
target = "D0"
at_s = 0.5
count = 5
""",
}  # fmt: skip
"""The text of each scenario, by its title. One without a [timing] has faults for 20 s."""
