"""Two connections may send their hello at once, as they do for a long first write.

That could crash decode with msgspec 0.22, the release in SGLang's test environment.
"""

import pytest
from support import processes

pytestmark = pytest.mark.engines

TWO_HELLOS = """
import sys, threading
import msgspec
from kvpoll.runtime.transports.writing.descriptors import Hello, try_decode

data = msgspec.msgpack.encode(Hello("P0", 1, b""))
calls = []

def switch(frame, event, _):
    if event == "call" and frame.f_back.f_code is try_decode.__code__:
        if "get_class_annotations" in calls:  # from here on, msgspec has cached the unfinished type
            second = threading.Thread(target=try_decode, args=(data, Hello))
            second.start()
            second.join(1)
        calls.append(frame.f_code.co_name)

sys.setprofile(switch)
node = try_decode(data, Hello).node
sys.setprofile(None)
print(node)
"""


def test_a_second_connection_may_greet_while_the_first_hello_is_decoded():
    assert processes.run(processes.python("-c", TWO_HELLOS)).stdout == "P0\n"
