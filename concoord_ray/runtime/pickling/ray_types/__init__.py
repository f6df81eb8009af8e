"""The stand-ins as which Ray's actor handles, remote functions and task errors are stored, in a process without Ray.

These modules cannot move. Stored digests of code and of arguments cover the module of each value's class, and Ray's own
pickles name it too.
"""
