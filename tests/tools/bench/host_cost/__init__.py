"""The part ``host-cost``: the host's CPU time for 8,192 tokens between two ranks of Llama-70B.

With RDMA or NVLink, the hardware moves the bytes, and the host only plans the transfer. This part
measures that planning on a machine without such hardware. No byte moves: NIXL is real up to
``transfer``, Mooncake up to its Python call, and a GPU kernel costs only torch's dispatch.

The baseline is the planning of the engine's built-in connector. Both get the same scattered pages,
and both end where the library would post its descriptors. The comparison favors the baseline,
because kvpoll's time also includes its threads, and with reads both ranks and the offer between
them.

Read ``cases``, ``stand_ins`` (the libraries and the GPU), ``kvpoll_paths`` and ``built_in`` (the
subjects), ``measure`` (which times them in an engine's environment) and ``part`` (the rows).
"""
