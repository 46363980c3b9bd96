"""Copy plans: which bytes go where, how a plan is checked and cut, and the code that performs it.

A write is posted with offsets. Checking it against both sides' regions turns those into addresses:

==========================  ==================  ================
form                        as posted           checked
==========================  ==================  ================
a list of ranges            ``Copies``          ``Plan``
planes x pages x slices     ``Grid``            ``Placed``
some grids, and a list      ``CompactCopies``   ``CompactPlan``
==========================  ==================  ================

A ``WholePlan`` is the first or the last of these, checked and held by native code.
"""
