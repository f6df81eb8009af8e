"""Keep all replicas of a Ray Serve deployment within an LLM API's limits. Needs ``pip install "ray[serve]"``.

The API limits both requests and tokens a minute. A request's cost is known only afterwards, so each reserves the most
that it may use, and refunds the rest.
"""

import time

from ray import serve

import concoord_ray as concoord

REQUESTS_PER_MINUTE, TOKENS_PER_MINUTE = 1_200, 300_000
MAX_TOKENS = 4_000
TOKEN_BURST = 5 * MAX_TOKENS  # This leaves room for the reservations of five requests at once.


async def call_api(prompt: str, max_tokens: int) -> tuple[str, int]:
    """Stand in for the API: return an answer, and the number of tokens that it has used."""
    return prompt.upper(), min(400, max_tokens)


@serve.deployment(num_replicas=2, ray_actor_options={"num_cpus": 0})
class Assistant:
    def __init__(self, requests: concoord.RateLimiter, tokens: concoord.RateLimiter) -> None:
        self.requests, self.tokens = requests, tokens

    async def ask(self, prompt: str) -> tuple[str, int]:
        await self.tokens.acquire.aio(MAX_TOKENS)  # Waits its turn, while this replica takes other requests.
        async with self.requests:
            answer, used = await call_api(prompt, MAX_TOKENS)
        await self.tokens.refund.aio(MAX_TOKENS - used)
        return answer, used


requests = concoord.RateLimiter.options(name="llm-requests", get_if_exists=True).remote(REQUESTS_PER_MINUTE / 60)
tokens = concoord.RateLimiter.options(name="llm-tokens", get_if_exists=True).remote(TOKENS_PER_MINUTE / 60, TOKEN_BURST)
assistant = serve.run(Assistant.bind(requests, tokens), logging_config={"enable_access_log": False})

began = time.monotonic()
responses = [assistant.ask.remote(f"question {n}") for n in range(100)]
used = [response.result()[1] for response in responses]
minutes = (time.monotonic() - began) / 60
is_within = len(used) <= 1 + REQUESTS_PER_MINUTE * minutes and sum(used) <= TOKEN_BURST + TOKENS_PER_MINUTE * minutes
without_refunds = (len(used) * MAX_TOKENS - TOKEN_BURST) / TOKENS_PER_MINUTE
print(f"{len(used)} requests used {sum(used)} tokens in {60 * minutes:.1f} s; within both limits: {is_within}")
print(f"quicker than without refunds: {minutes < without_refunds} (that takes {60 * without_refunds:.0f} s)")
serve.shutdown()
