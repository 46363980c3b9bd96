"""What a run is made from: scenario files, topologies, faults and workloads, with their readers and
writers.
"""
