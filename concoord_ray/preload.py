"""Import in advance what a process's first call needs. The name of this module is stable; it has no other interface.

Set ``RAY_preload_python_modules=concoord_ray.preload`` where Ray starts, and each worker imports it before its first
task.
"""

import contextlib

import concoord_ray.on_ray.caller.handle  # noqa: F401
from concoord_ray.on_ray.ray_private import signs_of_change
from concoord_ray.on_ray.ray_private.refs_without_tasks import status_reply_class

with contextlib.suppress(*signs_of_change()):  # An error here would keep every worker from starting.
    status_reply_class()
