"""Recognize and take apart Ray's refs, tasks and actors, in code that must not import Ray.

A process that is connected to Ray injects the functions that need it, as each module's ``of_ray``. Every caller does
that, so these modules import no pickler. The stand-ins that replace tasks and actors in a pickle are in ``pickling``.
"""
