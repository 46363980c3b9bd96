"""The watcher: finds wrong KV in a stock engine's connector, if ``KVPOLL_WATCH`` names a folder.

* ``recorder`` runs in the serving process. It writes what the connector does, and has vLLM's inline
  check.
* ``recording`` defines the files.
* ``checks`` reads them in another process, for ``kvpoll validate`` and ``kvpoll view``. A serving
  process never imports it.
"""

from typing import Final

VARIABLE: Final = "KVPOLL_WATCH"
