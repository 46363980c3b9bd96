"""The parts of ``kvpoll bench``. Start reading at ``bench.py``."""
