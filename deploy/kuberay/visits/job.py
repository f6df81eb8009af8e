"""The program of job.yaml: count one visit."""

import concoord_ray as concoord

print("visits:", concoord.Counter.options(name="visits", get_if_exists=True).remote().increment())
