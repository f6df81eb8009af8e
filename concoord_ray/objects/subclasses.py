"""The classes that ``shipped`` decorates, so that those of ``objects`` can still be called anywhere.

They are created here because executors load them, and must not import Ray: that takes half a second and starts threads.
"""

from concoord_ray import objects

for _name in objects.__all__:
    _base = getattr(objects, _name)
    _members: dict[str, object] = {"__module__": "concoord_ray.api.shipped", "__doc__": _base.__doc__}
    _members["__class_getitem__"] = classmethod(lambda cls, _: cls)  # ``Map[str, int]`` is only for type checkers.
    globals()[_name] = type(_name, (_base,), _members)
