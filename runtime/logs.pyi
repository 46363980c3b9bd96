# A released import path. Type checkers cannot follow the import hook of kvpoll/moved.py.
from kvpoll.runtime.observability.logs import *  # noqa: F403
