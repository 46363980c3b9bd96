"""Compares the verdicts of the simulator, the explorer and the proof on the same files.

* ``cases``: the scenarios and profiles.
* ``generated``: small scenarios with drawn faults.
* ``compare``: what each tool finds in one case, and the rules that their findings must obey.
* ``defects``: the scenarios in which each defect breaks what its file lists.
* ``__main__``: `make verdicts`, which samples all cases. ``test_verdicts.py`` has a fixed few.
"""
