"""Let a LangGraph agent wait for a person, without a database. Needs ``pip install langgraph``.

Run it once, and the agent asks for approval. Run it again with the argument ``yes`` or ``no``, and the agent resumes.
Between the runs, its state is in the folder ``agent-state``.

A proxy is all that a simple graph needs. The two classes at the top add subgraphs, streaming and your own state types.
"""

import copy
import functools
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypedDict

from langgraph.checkpoint.base import BaseCheckpointSaver
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, StateGraph
from langgraph.store.base import BaseStore
from langgraph.store.memory import InMemoryStore
from langgraph.types import Command, interrupt

import concoord_ray as concoord


class CopySerializer:
    """Stores copies. The default serializer imports your classes by name, and a replica cannot import your script."""

    def dumps_typed(self, value: Any) -> tuple[str, Any]:
        return "copy", copy.deepcopy(value)

    def loads_typed(self, stored: tuple[str, Any]) -> Any:
        return copy.deepcopy(stored[1])


class Checkpointer(BaseCheckpointSaver):
    """Forwards to a saver, without the locks and callbacks in LangGraph's configs, which cannot be pickled."""

    def __init__(self, saver: InMemorySaver) -> None:
        super().__init__()
        for name in vars(InMemorySaver):
            if not name.startswith("_"):
                setattr(self, name, with_plain_configs(getattr(saver, name)))


def with_plain_configs(method: Callable[..., Any]) -> Callable[..., Any]:
    def plain(value: Any) -> Any:
        if not isinstance(value, dict) or "configurable" not in value:
            return value
        kept = {key: item for key, item in value["configurable"].items() if isinstance(item, (str, int, float))}
        return {"configurable": kept, "metadata": value.get("metadata")}

    @functools.wraps(method)
    def call(*args: Any, **kwargs: Any) -> Any:
        return method(*map(plain, args), **{name: plain(value) for name, value in kwargs.items()})

    return call


@dataclass
class Offer:
    amount: int


class Refund(TypedDict, total=False):
    customer: str
    offer: Offer
    outcome: str


def propose(state: Refund, *, store: BaseStore) -> Refund:
    store.put(("customers",), state["customer"], {"complaint": "a late parcel"})
    return {"offer": Offer(40)}


def decide(state: Refund, *, store: BaseStore) -> Refund:
    answer = interrupt(f"Refund {state['offer'].amount} to {state['customer']}?")
    complaint = store.get(("customers",), state["customer"]).value["complaint"]
    return {"outcome": f"{'refunded' if answer == 'yes' else 'refused'} {state['offer'].amount} for {complaint}"}


if __name__ == "__main__":
    concoord.init(storage=str(Path("agent-state").resolve()))
    saver = concoord.replicated(InMemorySaver).options(name="saver", get_if_exists=True).remote(serde=CopySerializer())
    memory = concoord.replicated(InMemoryStore).options(name="memory", get_if_exists=True).remote()

    builder = StateGraph(Refund).add_sequence([propose, decide]).add_edge(START, "propose")
    graph = builder.compile(
        checkpointer=Checkpointer(concoord.proxy(saver, InMemorySaver)), store=concoord.proxy(memory, InMemoryStore)
    )
    thread = {"configurable": {"thread_id": "ticket-17"}}

    if len(sys.argv) > 1 and graph.get_state(thread).interrupts:
        print(graph.invoke(Command(resume=sys.argv[1]), thread)["outcome"])
    else:
        (question,) = graph.invoke({"customer": "Ada"}, thread)["__interrupt__"]
        print(f"{question.value} Run this again with yes or no.")
