"""The released import path of ``kvpoll.fuzzing``. ``kvpoll/moved.py`` finds its modules."""
