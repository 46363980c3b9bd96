"""A scenario that uses every key, and the means to change and parse it."""

from __future__ import annotations

import pytest
from support.sim_stage import PROTOCOL

from kvpoll.sim.inputs.scenario import (
    Scenario,
    parse_scenario,
)
from kvpoll.spec.source import BadInput, Source

TEXT = """\
title = "everything that a scenario can say"
story = "It was a dark night."
upstream = "sgl-project/sglang#1"
race = "sglang#1"

[topology]
page_tokens = 512
load_balance = "total_requests"
mla = false

[topology.prefill]
count = 2
dp = 2
pp = 2
tp = 4
tokens_per_s = 60000

[topology.decode]
tp = 2
kv_pages = 512

[timing]
hostile_s = 20
probes = 2

[workload]
kind = "poisson"
rate_per_s = 4
input_tokens = 4000
output_tokens = 16

[[fault]]
kind = "message_delay"
target = "P0/dp1"
at_s = 1.5
for_s = 2
delay_s = 0.5

[[fault]]
kind = "pp_abort"
target = "P1"
stage = 1
share = 0.5
trigger = { event = "Answered", node = "D0*", status = 200 }

[[fault]]
kind = "partition"
target = "P0"
peer = "D0"

[[fault]]
kind = "client_abort"
share = 0.5
after_s = 0.1

[[expect]]
profile = "reference"
marks = ["fault:message_delay"]

[[expect]]
profile = "sglang-0.5.23"
decisions = { dp_lookup = "query" }
numbers = { register_attempts = 3 }
shows = ["S3"]
follows = ["R1"]
causes = ["client_left"]
"""

REQUESTS = """\
kind = "requests"
requests = [
  { at_s = 0.5, input_tokens = 8000, output_tokens = 2 },
  { at_s = 0.1, input_tokens = 4000, output_tokens = 16 },
]
"""
POISSON = TEXT[TEXT.index('kind = "poisson"') : TEXT.index('[[fault]]\nkind = "message_delay"')]


def parse(text: str) -> Scenario:
    return parse_scenario(Source("here.toml", text), PROTOCOL, "here")


def changed(old: str, new: str, behind: str = "") -> str:
    """The text with the first ``old`` behind some other text replaced."""
    start = TEXT.index(old, TEXT.index(behind))
    return TEXT[:start] + new + TEXT[start + len(old) :]


def refused(text: str) -> str:
    """The message with which a text is refused."""
    with pytest.raises(BadInput) as error:
        parse(text)
    return str(error.value)
