"""``make mutants``: put small faults into the pure folders, one at a time, and see whether a test fails.

Cosmic Ray makes the mutants (``drawing``). Its own runner would run all tests for each, which takes minutes. So we note
once which tests execute which line, and give a mutant only to the tests of its line (``running``).
"""
