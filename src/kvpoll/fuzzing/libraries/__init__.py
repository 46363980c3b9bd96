"""Stand-ins for the transfer libraries, at which the fuzzer injects faults.

``fabric`` moves the bytes. ``nixl`` and ``mooncake`` give it each library's interface and rules,
and ``modules`` makes them importable under the libraries' names. ``interface`` lets each of their
calls fail or block.
"""
