"""The parts ``handshakes``, ``watching`` and ``costs``: what a request costs apart from its KV.

A *handshake* is the whole protocol for a request with almost no KV. Both sides admit it. Decode
publishes an aux row, and four pages of 256 bytes in each of four planes. Prefill writes them. Both
sides reach Success and release the request, and the pages are free again.

Prefill, with the bootstrap server, is one process, and decode is another. They keep a *window* of
requests open: whenever one ends, the next begins.

The baseline is SGLang's own Mooncake classes. For fairness, both subjects copy on the same host
without a network, and both call ``gc.freeze`` before a run, as SGLang's server can be told to.

Read ``messages``, then ``kvpoll_side`` and ``sglang_side`` (the processes), ``pair`` (which drives
two of them) and ``part`` (the rows). ``thread_usage`` splits a process's CPU time for ``costs``.
"""
