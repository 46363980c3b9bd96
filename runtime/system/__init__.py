"""What all parts of the runtime need from the operating system: addresses, threads, forks, files
and logs.
"""
