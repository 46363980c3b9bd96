"""Scripts that start real servers and time requests on them. They run in an engine's environment.

    speed               the part engines
    busy_prefill        the part busy-prefill
    first_token_steps   the part first-token, on the servers of ``emulated_steps``
    tokenize_once       the part tokenize-once, on the same
    serving             the part serving, with ``serving_vllm`` and ``serving_sglang``

Each prints one JSON object with two entries: first the subject's result, then the baseline's.
``records`` has the types in them, and ``../end_to_end`` turns them into rows.

Where the baseline is a built-in connector, two checks keep the comparison fair.
``require_all_cores`` fails if a connector has pinned a thread to a core. ``require_tcp`` fails if a
connector's KV has not crossed the loopback device; ``serving`` gives both the same library instead.

Built-in connectors listen on all interfaces. So run a script only in a network namespace that has
nothing but loopback.
"""
