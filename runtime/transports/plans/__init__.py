"""Copy plans: which bytes go where, how a plan is checked and cut, and the native code that
performs one.
"""
