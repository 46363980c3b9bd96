"""The tests in ``emulated`` look into the emulator, so only its process collects them."""

from support.emulated_cuda.launch import IS_EMULATED

collect_ignore = ["test_on_emulator.py", "test_every_transport.py"] if IS_EMULATED else ["emulated"]
