"""The part ``fleet``: the costs that grow in a large deployment, with deep queues and long prompts.

Where SGLang's Mooncake classes have the same operation, they are the baseline. The other figures
have a fixed target, or compare a large size with a small one. Most times are the CPU time of one
thread, so they hardly depend on how many processes share the machine.

Read ``figures`` (what is measured), ``remote`` (each rank is a forked process), ``fleet_ranks`` and
``fleet_sglang`` (the measurements), ``measure`` (which repeats them) and ``part`` (the rows).
"""
