"""Tests of ``kvpoll.fuzzing``, most of them on toy engines."""
