"""LangGraph's own suite for checkpointers passes through a proxy, with a restart after every call."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

import concoord_ray as concoord
from concoord_ray import testing
from tests.support.examples import run_example

pytestmark = pytest.mark.weekly
pytest.importorskip("langgraph")
conformance = import_module("langgraph.checkpoint.conformance")
InMemorySaver = import_module("langgraph.checkpoint.memory").InMemorySaver
InMemoryStore = import_module("langgraph.store.memory").InMemoryStore
example = import_module("langgraph_approval")


def validate(make_saver: Any) -> Any:
    async def savers() -> AsyncIterator[Any]:
        yield make_saver()

    return asyncio.run(conformance.validate(conformance.checkpointer_test("saver")(savers)))


@pytest.mark.timeout(600)
def test_the_conformance_suite_gives_the_same_results_as_for_the_plain_saver() -> None:
    replicated = concoord.replicated(InMemorySaver)
    with testing.local(restart_every_call=True):
        report = validate(lambda: concoord.proxy(replicated.remote(), InMemorySaver))
    assert report.results == validate(InMemorySaver).results
    assert report.passed_all_base()
    assert sum(result.tests_passed for result in report.results.values()) > 50  # It skips what it does not detect.


def test_an_async_graph_resumes_after_restarts() -> None:
    builder = example.StateGraph(example.Refund).add_sequence([example.propose, example.decide])
    builder.add_edge(example.START, "propose")
    thread = {"configurable": {"thread_id": "1"}}
    with testing.local(restart_every_call=True):
        saver = concoord.proxy(concoord.replicated(InMemorySaver).remote(), InMemorySaver)
        store = concoord.proxy(concoord.replicated(InMemoryStore).remote(), InMemoryStore)
        graph = builder.compile(checkpointer=saver, store=store)
        assert "__interrupt__" in asyncio.run(graph.ainvoke({"customer": "Ada"}, thread))
        resumed = asyncio.run(graph.ainvoke(example.Command(resume="no"), thread))
    assert resumed["outcome"] == "refused 40 for a late parcel"


def test_the_examples_checkpointer_serves_a_subgraph_that_streams() -> None:
    inner = example.StateGraph(example.Refund).add_node(example.propose).add_edge(example.START, "propose").compile()
    builder = example.StateGraph(example.Refund).add_node("inner", inner).add_edge(example.START, "inner")
    thread = {"configurable": {"thread_id": "1"}}
    with testing.local(restart_every_call=True):
        saver = concoord.proxy(concoord.replicated(InMemorySaver).remote(serde=example.CopySerializer()), InMemorySaver)
        graph = builder.compile(checkpointer=example.Checkpointer(saver), store=InMemoryStore())
        list(graph.stream({"customer": "Ada"}, thread, stream_mode="messages", subgraphs=True))
        assert graph.get_state(thread).values["offer"] == example.Offer(40)


@pytest.mark.ray
@pytest.mark.timeout(600)
def test_an_interrupted_graph_resumes_in_the_next_run(tmp_path: Path) -> None:
    first, second = (run_example("langgraph_approval.py", *answer, cwd=tmp_path) for answer in ((), ("yes",)))
    assert "Refund 40 to Ada?" in first
    assert "refunded 40 for a late parcel" in second
