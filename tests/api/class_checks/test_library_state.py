"""State that a library keeps outside of its pickle is kept, or the call that would store it is refused."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Iterator
from typing import Any

import pytest

import concoord_ray as concoord

SOURCE = """
import threading
_STORES, _PATTERNS, _WARNED, _STACK = {}, {}, set(), []

class Store:
    hooks = []
    def __init__(self, index="default"):
        self.index = index
        _STORES.setdefault(index, {})
    @property
    def storage(self): return _STORES.get(self.index, {})
    def write(self, documents):
        for document in documents:
            self._put(document)
    def _put(self, document): self.storage[document.lower()] = document
    def __setitem__(self, key, value): _STORES[self.index][key] = value
    def add_hook(self, hook): self.hooks.append(hook)
    def count(self): return len(self.storage)
    def search(self, text):
        _WARNED.add(text)
        _STACK.append(text)
        _PATTERNS[text] = text.upper()
        return _PATTERNS[_STACK.pop()]

class Choosing(Store):
    def __init__(self, is_shared):
        super().__init__()
        self.is_shared, self.own = is_shared, {}
    @property
    def storage(self): return _STORES[self.index] if self.is_shared else self.own

class Episode:
    def __init__(self): self.steps = 0
    def step(self):
        self.steps += 1
        return self.steps
    def __getstate__(self): return {"arguments": ()}
    def __setstate__(self, state): self.__init__(*state["arguments"])

class Forgetful:
    steps = 0
    def __init__(self): self.lock = threading.Lock()
    step = Episode.step
    def __getstate__(self): return {}

class Reduced:
    __init__, step = Episode.__init__, Episode.step
    def __reduce__(self): return type(self), ()

class Connected:
    def __init__(self): self.rows = self.is_open = None
    def step(self):
        if not self.is_open:
            self.rows, self.is_open = (n for n in range(9)), True
        return next(self.rows)
    def __getstate__(self): return {"rows": None, "is_open": None}
"""


@pytest.fixture(scope="module")
def library(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    folder = tmp_path_factory.mktemp("environment") / "site-packages"
    folder.mkdir()
    (folder / "stateful_library.py").write_text(SOURCE, encoding="utf-8")
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(folder)
        yield importlib.import_module("stateful_library")
    del sys.modules["stateful_library"]


@pytest.mark.usefixtures("concoord_local")
def test_a_call_that_stores_in_a_librarys_variable_is_refused(library: Any) -> None:
    store = concoord.proxy(concoord.replicated(library.Store).remote(), library.Store)
    with pytest.raises(concoord.NotDeterministic, match=r"^Store\.write keeps its argument in the global _STORES"):
        store.write(["a"])
    with pytest.raises(concoord.NotDeterministic, match="the global _STORES"):
        store["a"] = 1
    with pytest.raises(concoord.NotDeterministic, match=r"the class attribute Store\.hooks"):
        store.add_hook(1)
    assert (store.count(), store.search("a")) == (0, "A")


@pytest.mark.usefixtures("concoord_local")
def test_so_is_a_call_that_passes_its_argument_on(library: Any) -> None:
    @concoord.replicated
    class Archive:
        def __init__(self) -> None:
            self.store = library.Store()

        def save(self, documents: list[str]) -> None:
            self.store.write(documents)

    with pytest.raises(concoord.NotDeterministic, match=r"Archive\.save keeps"):
        Archive.remote().save(["a"])


@pytest.mark.usefixtures("concoord_local")
def test_a_store_that_chooses_is_refused_only_if_it_shares(library: Any) -> None:
    cls = concoord.replicated(library.Choosing)
    with pytest.raises(concoord.NotDeterministic, match="the global _STORES"):
        cls.remote(is_shared=True).write(["a"])
    private = cls.remote(is_shared=False)
    private.write(["a"])
    assert private.count() == 1


def test_a_subclass_can_keep_the_state_or_opt_out(library: Any) -> None:
    @concoord.replicated
    class Own(library.Store):  # type: ignore[misc]
        def __init__(self) -> None:
            self.documents: dict[str, str] = {}
            self.hooks: list[int] = []

        @property
        def storage(self) -> dict[str, str]:
            return self.documents

    with concoord.testing.local(restart_every_call=True):
        for store in (Own.remote(), concoord.replicated(determinism="warn")(library.Store).remote("lenient")):
            store.write(["a"])
            store.add_hook(1)
            assert store.count() == 1


@pytest.mark.parametrize("name", ["Episode", "Forgetful", "Reduced"])
def test_what_a_pickle_omits_survives_restarts_and_upgrades(library: Any, name: str) -> None:
    cls = concoord.replicated(getattr(library, name))
    with concoord.testing.local(restart_every_call=True):
        episode = cls.remote()
        assert [episode.step(), episode.step()] == [1, 2]
        concoord.upgrade(episode, cls, force=True)
        assert episode.step() == 3


def test_so_does_the_state_of_a_value_that_its_constructor_rebuilds(library: Any) -> None:
    @concoord.replicated
    class Runner:
        def __init__(self) -> None:
            self.episodes = [library.Episode()]

        def step(self) -> Any:
            return self.episodes[0].step()

    with concoord.testing.local(restart_every_call=True):
        runner = Runner.remote()
        assert [runner.step(), runner.step()] == [1, 2]


def test_a_library_still_resets_all_attributes_if_one_cannot_be_saved(library: Any) -> None:
    with concoord.testing.local(restart_every_call=True):
        connected = concoord.replicated(library.Connected).remote()
        assert [connected.step(), connected.step()] == [0, 0]
