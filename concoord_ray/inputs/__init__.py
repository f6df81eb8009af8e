"""Read the values that users give, in Python, on the command line and in the environment.

An ordinary spelling gives the same result as a clean one. An ambiguous one raises an error that names the cause. Each
kind of value has one module: ``durations``, ``moments`` and ``paths``. ``text`` removes what files and shells add to a
value, and ``quoting`` shows a value in an error message.
"""
