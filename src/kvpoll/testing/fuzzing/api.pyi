# A released import path. Type checkers cannot follow the import hook of kvpoll/moved.py.
from kvpoll.fuzzing.api import *  # noqa: F403
