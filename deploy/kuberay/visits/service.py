"""The application of service.yaml: count each request as a visit."""

from ray import serve

import concoord_ray as concoord


# The constructor fails while the bucket is away, and by default Serve soon gives up for good. It takes the lower of
# this limit and the one in service.yaml. The price is that a constructor that is really broken is retried too.
@serve.deployment(num_replicas=2, max_constructor_retry_count=1000)
class Visits:
    def __init__(self) -> None:
        self.counter = concoord.Counter.options(name="visits", get_if_exists=True).remote()

    async def __call__(self) -> str:
        return f"visits: {await self.counter.increment.aio()}\n"


app = Visits.bind()
