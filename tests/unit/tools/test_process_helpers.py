"""``support.processes`` bounds its waits, explains its failures and leaves nothing running."""

import signal

import pytest
from support import processes
from support.waiting import until

pytestmark = pytest.mark.parametrize("forked", [False, True], ids=["fresh", "forked"])

ECHO = """
import atexit, os, sys
atexit.register(print, "at exit")
print(sys.argv[1:], os.getcwd(), os.environ["GIVEN"], "HOME" in os.environ, len(sys.stdin.read()))
sys.exit("the reason")
"""

FAMILY = """
import os, time
for new_group in (False, True):
    if os.fork() == 0:
        if new_group:
            os.setsid()
        os.write(1, b"%d\\n" % os.getpid())
        break
time.sleep(600)
"""


def test_a_command_gets_its_arguments_folder_variables_and_input(tmp_path, forked):
    options = {"cwd": tmp_path, "variables": {"GIVEN": 1, "HOME": None}, "forked": forked}
    done = processes.run(processes.python("-c", ECHO, 7), input="x" * 200_000, status=1, **options)
    assert done.stdout == f"['7'] {tmp_path} 1 False 200000\nat exit\n"
    assert done.stderr == "the reason\n"


def test_an_unexpected_end_shows_the_output(forked):
    with processes.Process(
        processes.python("-c", "print(input()); 1 / 0"), forked=forked
    ) as process:
        process.write_line("hello")
        assert process.read_line() == "hello"
        with pytest.raises(EOFError, match=r"(?s)hello.*ZeroDivisionError"):
            process.read_line()
        with pytest.raises(AssertionError, match=r"(?s)ended with status 1.*ZeroDivisionError"):
            process.finish()


def test_standard_error_can_join_the_output(forked):
    done = processes.run(processes.kvpoll("nonsense"), status=2, merge_stderr=True, forked=forked)
    assert done.stdout.startswith("kvpoll: unknown subcommand") and done.stderr == ""


def test_waits_are_bounded_and_all_children_end(forked):
    with processes.Process(processes.python("-c", FAMILY), forked=forked) as process:
        children = [int(process.read_line()), int(process.read_line())]
        assert sorted(processes.descendants(process.pid)) == sorted(children)
        for wait in (process.read_line, process.wait, process.finish):
            with pytest.raises(TimeoutError, match=f"(?s)still running.*{children[0]}"):
                wait(limit_s=0.001)
    assert process.poll() == -signal.SIGKILL
    until(lambda: all(map(processes.has_ended, children)), "the children have ended")
