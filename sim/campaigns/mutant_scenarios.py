"""The small scenarios in which the mutants are caught."""

from __future__ import annotations

# ---------------------------------------------------------------------------------------- scenarios

ONE = """
[workload]
kind = "requests"
requests = [{ at_s = 1.0, input_tokens = 4000, output_tokens = 16 }]
"""
TWO = """
[workload]
kind = "requests"
requests = [
  { at_s = 1.0, input_tokens = 4000, output_tokens = 200 },
  { at_s = 1.5, input_tokens = 4000, output_tokens = 16 },
]
[topology.prefill]
kv_pages = 12
[topology.decode]
kv_pages = 12
"""
"""The second request waits for the memory of the first."""

LATE_WRITE = """
[[fault]]
kind = "write_late"
target = "P0"
for_s = 1.4
share = 1.0
late_s = 2.0
[[fault]]
kind = "prefill_abort"
for_s = 1.4
share = 1.0
after_s = 0.2
"""

LATE_READS = '[topology]\ntransport = "nvlink"\nends_reads = false\n'
SLOW_PREFILL = (
    '[[fault]]\nkind = "message_delay"\ntarget = "P0"\nat_s = 1.1\nfor_s = 1\ndelay_s = 1.0\n'
)

LOSS = """
[[fault]]
kind = "message_loss"
target = "{}"
message = "{}"
"""

SMALL: dict[str, str] = {
    "one request": ONE,
    "a prompt of two chunks": ONE.replace("4000", "12000"),
    "two pipeline stages": ONE + "[topology.prefill]\npp = 2\n",
    "two windows": ONE + "[topology.groups]\nnear = { tokens = 512 }\nfar = { tokens = 512 }\n",
    "two data-parallel replicas": ONE + "[topology.prefill]\ndp = 2\n",
    "a late write, and its request is given up": TWO + LATE_WRITE,
    "a late write of one of two stages": TWO.replace(
        "kv_pages = 12", "pp = 2\nkv_pages = 12", 1
    ).replace(
        "decode]\nkv_pages = 12", "decode]\nkv_pages = 24"
    ) + LATE_WRITE.replace('"P0"', '"P0/pp1"'),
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
    "a scheduler hangs for ten minutes": ONE.replace("4000", "80000") + """
[timing]
hostile_s = 600
[[fault]]
kind = "scheduler_pause"
target = "P0"
at_s = 1.5
""",
    "the first message is lost": ONE + LOSS.format("D0", "Metadata"),
    "the last message is lost": ONE + LOSS.format("P0", "Status"),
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
    "a late read, and its request is given up": TWO + LATE_WRITE.replace("2.0", "0.7") + LATE_READS,
    "a read ends before prefill's failure is known": ONE + LATE_WRITE.replace("2.0", "0.5")
    + LATE_READS + SLOW_PREFILL,
    "a grant is lost": ONE + LOSS.format("D0", "WriteGrant")
    + '[topology]\ntransport = "unfenced"\n',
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
    "the bootstrap server loses its memory": ONE.replace("1.0", "15.0") + """
[[fault]]
kind = "bootstrap_amnesia"
target = "B0"
at_s = 5
for_s = 3
""",
    "the bootstrap server is late": ONE.replace("1.0", "15.0") + """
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
    "decode has no memory for two minutes": TWO.replace("= 200", "= 4500")
    + "[timing]\nhostile_s = 160\n",
    "decode has no memory for an hour": TWO.replace("= 200", "= 120_000")
    + "[timing]\nhostile_s = 4000\n",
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
}  # fmt: skip
