"""The part ``long-prompts``: the time, the longest stall and the extra memory of one long prompt.

A long prompt has millions of byte ranges. If the protocol's thread planned them all at once, it
would answer no other request meanwhile, and the plan would take much memory.

The model has 80 layers, and 8 KV heads of 128 bfloat16 values. The subject is one prefill rank of
TP4, which has two heads, and the one (TP4) or two (TP8) decode ranks that it writes to. Pages are
scattered at random on both sides, which is the worst case. Decode verifies every byte.

The baseline is SGLang's unmodified Mooncake classes over the real Mooncake. Both use TCP, and move
the same pages.

Read ``case`` (the prompt and its memory), ``kvpoll_side`` and ``sglang_side`` (how each subject
moves it), ``side`` (the process that times one of them), ``measure`` (which starts two such
processes) and ``part`` (the rows).
"""
