"""The part ``peers``: the memory and latency of a decode endpoint, as it gains prefill ranks.

The baseline is the same endpoint with one peer. The prefill ranks are real endpoints, up to 100 in
a process. Each step adds one engine, with its bootstrap server and as many DP ranks as are missing.

Decode has a process of its own, so that the resident memory is its alone. It first gets KV from
each new rank once. The timed requests then go, one after the other, to ranks that are spread evenly
over all that it knows.

``part`` builds the cluster and makes the rows. ``ranks`` is what its processes run.
"""
