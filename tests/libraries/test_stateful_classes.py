"""The page "Replicate a library's class" is true: its code runs, and each class in its table behaves as listed.

A scenario creates its object with ``make``, and yields what it observes. A replicated object must give the same
observations as a plain one.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from pytest import importorskip as library  # noqa: PT013

import concoord_ray as concoord
from concoord_ray import testing

pytestmark = pytest.mark.weekly
Make = Callable[..., Any]
Scenario = Callable[[Make], Iterator[Any]]


def plain(cls: Any, *args: Any, **kwargs: Any) -> Any:
    return cls(*args, **kwargs)


def replicated(cls: Any, *args: Any, **kwargs: Any) -> Any:
    return concoord.proxy(concoord.replicated(cls).remote(*args, **kwargs), cls)


def bidict(make: Make) -> Iterator[Any]:
    module = library("bidict")
    numbers = make(module.bidict, one=1)
    numbers["two"] = 2
    yield numbers.inverse[2]
    with pytest.raises(module.ValueDuplicationError):
        numbers["uno"] = 1
    yield list(numbers.items()), dict(numbers.copy())


def cachetools(make: Make) -> Iterator[Any]:
    module = library("cachetools")
    cache = make(module.LRUCache, 2)
    square = module.cached(cache)(lambda x: x * x)
    yield square(1), square(2), square(1)
    yield square(3), sorted(cache.values()), cache.currsize


def datasketch(make: Make) -> Iterator[Any]:
    module = library("datasketch")
    index = make(module.MinHashLSH, threshold=0.5, num_perm=16)
    sketch = module.MinHash(num_perm=16)
    sketch.update(b"a")
    yield index.insert("a", sketch)
    yield index.query(sketch), "a" in index


def gymnasium(make: Make) -> Iterator[Any]:
    env = make(library("gymnasium.envs.classic_control").CartPoleEnv)
    yield env.reset(seed=0)[0].tolist()
    yield [env.step(1)[0].tolist() for _ in range(2)]


def vector_store(make: Make) -> Any:
    embedding = library("langchain_core.embeddings").DeterministicFakeEmbedding(size=8)
    return make(library("langchain_core.vectorstores").InMemoryVectorStore, embedding)


def langchain(make: Make) -> Iterator[Any]:
    store = vector_store(make)
    yield store.add_texts(["a", "b"], ids=["1", "2"])
    yield store.similarity_search("a", k=1), store.as_retriever().invoke("b")


def llama_index(make: Make) -> Iterator[Any]:
    backend = make(library("llama_index.core.storage.kvstore").SimpleKVStore)
    store = library("llama_index.core.storage.docstore").SimpleDocumentStore(backend)
    yield store.add_documents([library("llama_index.core").Document(text="a text", id_="1")])
    yield store.get_document("1").text, asyncio.run(store.aget_document("1")).text


def networkx(make: Make) -> Iterator[Any]:
    module = library("networkx")
    graph = make(module.Graph, name="roads")
    yield graph.add_edges_from(["ab", "bc"])
    yield list(graph.edges("a")), graph.degree("b"), graph.name, module.shortest_path(graph.copy(), "a", "c")


def pybreaker(make: Make) -> Iterator[Any]:
    module = library("pybreaker")
    storage = make(module.CircuitMemoryStorage, "closed")
    breaker = module.CircuitBreaker(fail_max=2, state_storage=storage)
    for error in (ValueError, module.CircuitBreakerError):
        with pytest.raises(error):
            breaker.call(int, "no number")
        yield storage.state, storage.counter, storage.name


def pyrate_limiter(make: Make) -> Iterator[Any]:
    module = library("pyrate_limiter")
    bucket = make(module.InMemoryBucket, [module.Rate(2, module.Duration.DAY)])
    yield bucket.put(module.RateItem("a", 1))
    yield [bucket.put(module.RateItem("a", 2)) for _ in range(2)], bucket.count()


def river(make: Make) -> Iterator[Any]:
    model = make(library("river.linear_model").LogisticRegression)
    for x in range(2):
        model.learn_one({"x": x, "y": 1}, x == 0)
        yield model.predict_proba_one({"x": 0, "y": 1}), model.weights, model.clone().weights


def classifier(make: Make) -> Any:
    return make(library("sklearn.linear_model").SGDClassifier, random_state=0)


def scikit_learn(make: Make) -> Iterator[Any]:
    model = classifier(make)
    features, labels = np.arange(20.0).reshape(10, 2), np.arange(10) > 4
    yield model.partial_fit(features, labels, classes=[False, True]).coef_.tolist()
    yield model.partial_fit(features, labels).score(features, labels), hasattr(model, "predict_proba")


def sortedcontainers(make: Make) -> Iterator[Any]:
    prices = make(library("sortedcontainers").SortedDict, {"b": 1})
    yield prices.update(a=2, c=3)
    yield list(prices.items()), prices.peekitem(0), list(prices.irange("b")), dict(prices.copy() | {"z": 1})


def transitions(make: Make) -> Iterator[Any]:
    machine = make(library("transitions").Machine, states=["a", "b"], transitions=[["go", "a", "b"]], initial="a")
    yield machine.go(), machine.state, machine.is_b()
    machine.add_transition("back", "b", "a")
    yield machine.back(), machine.state


SCENARIOS: list[Scenario] = [
    *(bidict, cachetools, datasketch, gymnasium, langchain, llama_index, networkx, pybreaker, pyrate_limiter),
    *(river, scikit_learn, sortedcontainers, transitions),
]


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_a_replicated_object_behaves_like_a_plain_one_across_restarts(scenario: Scenario) -> None:
    expected = list(scenario(plain))
    with testing.local(restart_every_call=True):
        assert list(scenario(replicated)) == expected


@pytest.mark.ray
@pytest.mark.timeout(600)
def test_all_objects_survive_a_failover_and_their_replicas_agree(capfd: pytest.CaptureFixture[str]) -> None:
    expected = [list(scenario(plain)) for scenario in SCENARIOS]
    ray = library("ray")
    ray.init(address="local", num_cpus=2, include_dashboard=False)
    try:
        # Executors import the libraries in their first calls, which is slow on a busy machine.
        faults = testing.Faults(concoord.init(digest_interval_slots=1, method_timeout_s=120))
        runs = [scenario(replicated) for scenario in SCENARIOS]
        first = [next(run) for run in runs]
        faults.wait_ready()
        faults.kill_leader()
        assert [[before, *run] for before, run in zip(first, runs, strict=True)] == expected
        status = faults.wait_ready()
        assert not status.quarantined
        assert not status.drifting
        assert ") Warning: " not in capfd.readouterr().err
    finally:
        concoord.shutdown()
        ray.shutdown()


def apscheduler_store() -> None:
    store = replicated(library("apscheduler.jobstores.memory").MemoryJobStore)
    library("apscheduler.schedulers.background").BackgroundScheduler(jobstores={"default": store}).start(paused=True)


def insertion_session() -> None:
    module = library("datasketch")
    with replicated(module.MinHashLSH).insertion_session() as session:
        session.insert("a", module.MinHash())


def pipeline() -> None:
    model = classifier(replicated).fit([[0], [1]], [0, 1])
    library("sklearn.pipeline").make_pipeline(model).predict([[0]])


FAILURES: dict[str, Callable[[], object]] = {
    "Schedulers cannot be serialized": apscheduler_store,
    r"_parser \(generator\) cannot be pickled": lambda: replicated(library("fakeredis").FakeRedis).set("a", 1),
    r"MemoryFileSystem\._cache holds a MemoryFileSystem": lambda: replicated(
        library("fsspec.implementations.memory").MemoryFileSystem
    ),
    "can be pickled, but not unpickled.*__getattr__": lambda: replicated(
        library("tinydb").TinyDB, storage=library("tinydb.storages").MemoryStorage
    ),
    "cannot use a thread.*plain counterpart": lambda: asyncio.run(vector_store(replicated).aadd_texts(["a"])),
    "not '_insert'. Run the code that needs it in a method": insertion_session,
    "not '_list'": lambda: replicated(library("sortedcontainers").SortedDict, a=1).keys()[0],
    "must have __dict__": pipeline,
}


@pytest.mark.parametrize("message", FAILURES)
def test_what_cannot_work_fails_with_its_cause(message: str) -> None:
    errors = (TypeError, AttributeError, concoord.SnapshotFailed)
    with pytest.raises(errors, match=message), testing.local(restart_every_call=True):
        FAILURES[message]()


def test_the_code_of_the_page_runs_and_the_episode_survives() -> None:
    for name in ("optuna", "networkx", "mujoco"):
        library(name)
    page = (Path(__file__).parents[2] / "docs" / "library-classes.md").read_text(encoding="utf-8")
    names: dict[str, Any] = {"__name__": "__main__"}
    with testing.local(restart_every_call=True):
        exec("\n".join(re.findall(r"^```py\n(.*?)^```$", page, re.MULTILINE | re.DOTALL)), names)
        assert len(names["study"].trials) == 3
    names["check"](library("cachetools").LRUCache, lambda cache: [cache.setdefault(1, 2), cache[1]], 1)
    names["test_the_pendulum_survives_restarts"]()
