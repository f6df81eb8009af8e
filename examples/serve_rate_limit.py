"""Keep all replicas of a Ray Serve deployment within one API's rate limit. Needs ``pip install "ray[serve]"``."""

import time

from ray import serve

import concoord_ray as concoord

RATE, REQUESTS = 20, 100


@serve.deployment(num_replicas=2, ray_actor_options={"num_cpus": 0})
class Translator:
    def __init__(self, limiter: concoord.RateLimiter) -> None:
        self.limiter = limiter

    async def translate(self, text: str) -> str:
        await self.limiter.acquire.aio()  # Waits its turn, while this replica takes other requests.
        return text.upper()  # Call the API here.


limiter = concoord.RateLimiter.options(name="translation-api", get_if_exists=True).remote(rate=RATE)
translator = serve.run(Translator.bind(limiter), logging_config={"enable_access_log": False})

began = time.monotonic()
responses = [translator.translate.remote(f"text {n}") for n in range(REQUESTS)]
answers = [response.result() for response in responses]
took = time.monotonic() - began
print(f"{len(answers)} requests in {took:.1f} s; within the limit: {len(answers) <= 1 + RATE * took}")
serve.shutdown()
