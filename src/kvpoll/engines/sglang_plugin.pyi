# A released import path. Type checkers cannot follow the import hook of kvpoll/moved.py.
from kvpoll.engines.sglang.plugin import *  # noqa: F403
