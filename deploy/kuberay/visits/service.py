"""The application of service.yaml: count each request as a visit."""

from ray import serve

import concoord_ray as concoord


@serve.deployment(num_replicas=2)
class Visits:
    def __init__(self) -> None:
        self.counter = concoord.Counter.options(name="visits", get_if_exists=True).remote()

    async def __call__(self) -> str:
        return f"visits: {await self.counter.increment.aio()}\n"


app = Visits.bind()
