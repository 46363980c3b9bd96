# A released import path. Type checkers cannot follow the import hook of kvpoll/moved.py.
from kvpoll.runtime.system.logs import *  # noqa: F403
