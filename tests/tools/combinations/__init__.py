"""Every pair of deployment features, with every kind of request, on real servers:
``make combinations``.

* table: the features, and the rows that cover their pairs.
* cases: the requests.
* servers, vllm_servers, sglang_servers: a row's servers behind the engine's router.
* launch, host_caches: what runs inside a server.
* run: compares a row with a single server, and if need be with the built-in connector and the last
  release.
* results, pages: the stored outcomes, and the tables that are generated from them.
"""
