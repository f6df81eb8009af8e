"""Adapt the package to the Python interpreter that hosts it, in callers, members and executors alike.

- At import, ``aliases`` gives modules the names that they had in ConCoord.
- While the process runs, ``allocator`` decides when freed memory returns to the system.
- ``garbage_collector`` pauses collections while a large state is saved or loaded.
- ``background`` starts the package's own threads in a user's process.
- ``process_stat`` reads a process's state, parent and times from Linux.
- ``cpython`` has all that depends on its bytecode, or on the layout of its objects in memory.
- At exit, ``exit_steps`` orders the cleanup, and ``thread_pool`` keeps working after Python has stopped its own pools.
"""
