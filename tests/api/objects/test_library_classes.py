"""The class of an installed library can be replicated, and the library stays as it is."""

from __future__ import annotations

import asyncio
import collections
import copy
import functools
import importlib
import itertools
import pickle
import runpy
import shutil
import sqlite3
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import ray

import concoord_ray as concoord
from concoord_ray.api.objects import class_description
from concoord_ray.api.objects.class_description import encode_for_ensemble
from concoord_ray.runtime.pickling.class_versions.sent_by_value import goes_by_value
from concoord_ray.testing import local

cloudpickle: Any = importlib.import_module("ray.cloudpickle")

SOURCE = """
import asyncio, itertools, os

class IfFilled:
    def __init__(self, function):
        self.function = function

    def __get__(self, store, owner):
        if store is not None and not store.items:
            raise AttributeError("the store is empty")
        return self.function.__get__(store, owner)

class Query:
    def __init__(self):
        self._path = ()

    def __getattr__(self, name):
        return getattr(self._path, name)

class View:
    def __init__(self, store):
        self.store = store

class Store:
    "Keeps items."

    def __init__(self, items=()):
        self.items = list(items)

    def __reduce__(self):
        return type(self), (self.items,)

    def add(self, item):
        self.items.append(item)

    def save(self, path):
        with open(path, "w") as file:
            file.write(str(os.getpid()))

    def copy(self):
        return type(self)(self.items)

    @property
    def count(self):
        return self.items.count

    @property
    def size(self):
        return len(self.items)

    @IfFilled
    def pop(self):
        return self.items.pop()

    def view(self):
        return View(self)

    async def view_async(self):
        return View(self)

    async def add_in_thread(self, item):
        await asyncio.to_thread(self.add, item)

    def name(self):
        return "the store"

    def each(self, start=0):
        yield from self.items[start:]

    def doubled(self):
        return (2 * item for item in self.items)

    def nested(self):
        return [self.each()]

    async def each_async(self):
        for item in self.items:
            await asyncio.sleep(0)
            yield item

    async def waiting(self):
        yield await asyncio.get_running_loop().create_future()

    async def ping(self):
        pass

    def endless(self, item=0):
        while True:
            yield item

    async def endless_async(self):
        while True:
            yield 0

    def __iter__(self):
        return itertools.count()

def clone(store):
    return type(store)(store.items)
"""

_numbers = itertools.count()


@pytest.fixture
def install(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[str], Any]]:
    """Return a function that installs and imports a module."""
    folder = tmp_path / "site-packages"
    folder.mkdir()
    monkeypatch.syspath_prepend(folder)
    names = []

    def install(source: str) -> Any:
        names.append(f"installed_{next(_numbers)}")
        (folder / f"{names[-1]}.py").write_text(source)
        importlib.invalidate_caches()
        return importlib.import_module(names[-1])

    yield install
    for name in names:
        sys.modules.pop(name, None)


@pytest.fixture
def library(install: Callable[[str], Any]) -> Iterator[Any]:
    with local(restart_every_call=True):
        yield install(SOURCE)


def test_the_librarys_class_is_untouched_and_is_sent_by_name(library: Any) -> None:
    before = dict(vars(library.Store))
    replicated: Any = concoord.replicated(library.Store)
    store = replicated.remote([1])
    concoord.upgrade(store, library.Store, force=True)
    store.add(2)
    assert store.size() == 2
    assert vars(library.Store) == before
    assert library.Store([3]).items == [3]
    assert not goes_by_value(library.Store)
    assert replicated.__bases__ == (library.Store,)
    assert replicated.__doc__ == "Keeps items."


def test_a_class_of_the_standard_library_is_untouched() -> None:
    with local(restart_every_call=True):
        replicated: Any = concoord.replicated
        assert replicated(collections.Counter).remote("aab").most_common(1) == [("a", 2)]
        assert replicated(dict).remote(a=1)["a"] == 1
    assert not hasattr(collections.Counter, "remote")


def test_every_subclass_and_rays_copy_of_it_have_one_version(library: Any) -> None:
    first: Any = concoord.replicated(library.Store)
    second: Any = concoord.replicated(name="store", get_if_exists=True)(library.Store)
    copied = cloudpickle.loads(cloudpickle.dumps(second))
    assert len({encode_for_ensemble(cls).about.class_id for cls in (first, second, copied)}) == 1
    assert first.options(name="store").remote() == copied.remote()


def test_a_namesake_of_another_library_is_refused(library: Any, install: Callable[[str], Any]) -> None:
    concoord.replicated(library.Store).options(name="store").remote()
    with pytest.raises(concoord.ObjectExists, match=f"is a {library.__name__}.Store, not a"):
        concoord.replicated(install(SOURCE).Store).options(name="store", get_if_exists=True).remote()


@pytest.mark.parametrize(
    "source",
    [
        "@concoord.replicated\nclass Own: pass",
        "class Own: pass\nconcoord.replicated(Own)",
        "@framework.service\nclass Own: pass",
    ],
)
def test_an_installed_application_keeps_its_own_class(install: Callable[[str], Any], source: str) -> None:
    framework = install("import concoord_ray as concoord\ndef service(cls): return concoord.replicated(cls)")
    application = install(f"import concoord_ray as concoord, {framework.__name__} as framework\n{source}")
    assert application.Own.__bases__ == (object,)
    assert goes_by_value(application.Own)
    assert concoord.replicated(application.Own) is application.Own


_TILL = """
import concoord_ray as concoord

{decorator}
class Till:
    def release(self):
        return {release!r}
"""


def _reinstalled(module: Any, source: str) -> Any:
    Path(module.__file__).write_text(source)
    return importlib.reload(module)


def _count_migration(till: Any) -> None:
    till.n_migrations = getattr(till, "n_migrations", 0) + 1


def _deploy(module: Any) -> Any:
    """Run a deployment script from outside the installed package."""
    cls: Any = concoord.replicated(module.Till)
    cls.options(name="till", get_if_exists=True).remote()
    return concoord.upgrade("till", cls, _count_migration)


def test_an_object_that_has_an_installed_class_by_value_keeps_getting_its_edits(install: Callable[[str], Any]) -> None:
    with local():
        module = install(_TILL.format(decorator="@concoord.replicated", release="first"))  # As 1.0.0rc2 sent any class.
        _deploy(module)
        module = _reinstalled(module, _TILL.format(decorator="", release="first"))
        assert _deploy(module).concoord_info().version == 1

        module = _reinstalled(module, _TILL.format(decorator="", release="the second"))
        till = _deploy(module)
        assert (till.release(), till.concoord_info().version) == ("the second", 2)
        assert not hasattr(module.Till, "remote")


def test_an_edit_that_an_upgrade_does_not_send_is_refused(install: Callable[[str], Any]) -> None:
    with local():
        module = install(_TILL.format(decorator="", release="first"))
        till = _deploy(module)
        module = _reinstalled(module, _TILL.format(decorator="", release="the second"))
        with pytest.raises(concoord.UpgradeRefused, match="differ from those that the replicas have imported"):
            _deploy(module)
        assert till.release() == "first"
        module = _reinstalled(module, _TILL.format(decorator="@concoord.replicated", release="the second"))
        assert concoord.upgrade("till", module.Till).release() == "the second"


@pytest.fixture
def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Install a package with the class ``models.Till``, and return its folder."""
    folder = tmp_path / "site-packages" / f"installed_{next(_numbers)}"
    (folder / "prices").mkdir(parents=True)
    (folder / "__init__.py").touch()
    (folder / "models.py").write_text(_TILL.format(decorator="", release="first"))
    (folder / "prices" / "fees.py").write_text("FEE = 2")
    monkeypatch.syspath_prepend(folder.parent)
    with local():
        yield folder
    for name in [name for name in sys.modules if name.partition(".")[0] == folder.name]:
        del sys.modules[name]


def test_an_edit_anywhere_in_the_package_is_refused(shop: Path) -> None:
    models = importlib.import_module(f"{shop.name}.models")
    _deploy(models)
    (shop / "prices" / "fees.py").write_text("FEE = 1")
    with pytest.raises(concoord.UpgradeRefused, match=r"does not send.*call concoord\.restart\('default'\)"):
        _deploy(models)
    concoord.upgrade("till", models.Till, check=False, release=2)
    concoord.upgrade("till", models.Till, release=1)  # An old worker has the old package.


def test_the_same_files_in_another_environment_are_no_edit(shop: Path, tmp_path: Path) -> None:
    models = importlib.import_module(f"{shop.name}.models")
    _deploy(models)
    other = shutil.copytree(shop, tmp_path / "other" / "site-packages" / shop.name, copy_function=shutil.copy)
    (other / "notes.log").write_text("no source")
    (other / "broken.py").symlink_to("missing.py")
    sys.modules[shop.name].__path__ = [str(other)]
    _deploy(models)


def test_an_object_without_a_package_hash_gets_no_warning(shop: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    models = importlib.import_module(f"{shop.name}.models")
    with monkeypatch.context() as as_in_rc3:
        as_in_rc3.setattr(class_description, "with_package_hash", lambda _, location: location)
        concoord.replicated(models.Till).options(name="till").remote()
    assert _deploy(models).concoord_info().version == 1


def test_an_edit_that_an_upgrade_sends_gets_no_warning(shop: Path) -> None:
    (shop / "other.py").write_text(_TILL.format(decorator="@concoord.replicated", release="other"))
    importlib.import_module(f"{shop.name}.other")  # From now on, the whole package is sent by value.
    models = importlib.import_module(f"{shop.name}.models")
    _deploy(models)
    models = _reinstalled(models, _TILL.format(decorator="", release="the second"))
    assert _deploy(models).release() == "the second"


def _run_main(shop: Path, source: str) -> dict[str, Any]:
    """Run a module of the package as ``python -m`` does, and return its globals."""
    (shop / "main.py").write_text(f"import concoord_ray as concoord\nfrom {shop.name} import models\n{source}")
    return runpy.run_module(f"{shop.name}.main", run_name="__main__")


def test_python_m_checks_a_class_of_its_own_package(shop: Path) -> None:
    (shop / "models.py").write_text("class Till:\n    def read(self):\n        return open('prices').read()")
    with pytest.raises(concoord.NotDeterministic, match="does input or output"):
        _run_main(shop, "concoord.replicated(models.Till)")


def test_python_m_cannot_decorate_a_class_again_with_another_name(shop: Path) -> None:
    _run_main(shop, "for _ in range(2): concoord.replicated(name='eu')(models.Till)")
    with pytest.raises(concoord.ConfigurationError, match=r"already decorated with name='eu'.*Till\.options\(name="):
        _run_main(shop, "concoord.replicated(name='us')(models.Till)")


def test_rays_copy_of_a_function_under_python_m_knows_its_package(shop: Path) -> None:
    main = _run_main(shop, "def task(): return concoord.replicated(models.Till)")
    assert cloudpickle.loads(cloudpickle.dumps(main["task"]))() is main["models"].Till


@pytest.mark.parametrize("has_decorated_class", [False, True])
def test_python_m_takes_over_an_object_that_imports_its_class(
    shop: Path, caplog: pytest.LogCaptureFixture, *, has_decorated_class: bool
) -> None:
    if has_decorated_class:
        (shop / "other.py").write_text(_TILL.format(decorator="@concoord.replicated", release="other"))
        importlib.import_module(f"{shop.name}.other")
    till = _deploy(importlib.import_module(f"{shop.name}.models"))  # As 1.0.0rc3 created it under ``python -m``.
    main = _run_main(shop, "concoord.replicated(models.Till).options(name='till', get_if_exists=True).remote()")
    info = concoord.upgrade(till, main["models"].Till, _count_migration).concoord_info()
    assert (info.about.module, info.version) == (f"{shop.name}.models", 1)
    assert concoord.upgrade(till, main["models"].Till).release() == "first"
    assert caplog.text.count("Call concoord.restart('default') once now") == 1


_GRAPH = """
class Graph:
    def __init__(self, edges=()):
        self.edges = list(edges)

    def __reduce__(self):
        return Graph, (self.edges,)

    def size(self):
        return len(self.edges)
"""


def test_a_subclass_whose_pickle_names_its_base_is_refused(install: Callable[[str], Any]) -> None:
    graph = install(_GRAPH).Graph
    roads: Any = concoord.replicated(type("Roads", (graph,), {"__module__": __name__}))
    members = {"__module__": __name__, "__reduce__": lambda self: (type(self), (self.edges,))}
    corrected: Any = concoord.replicated(type("Roads", (graph,), members))
    with local(restart_every_call=True):
        for create in roads.remote, roads.options(name="maps").keyed()["city"].size:
            with pytest.raises(TypeError, match=r"Roads comes back from its pickle as .*\.Graph.*__reduce__"):
                create()
        assert corrected.remote([1]).size() == 1
        assert concoord.replicated(graph).remote([1]).size() == 1  # The empty subclass has nothing to lose.


def test_an_existing_object_whose_pickle_names_its_base_is_upgraded_and_loaded(install: Callable[[str], Any]) -> None:
    graph = install(_GRAPH).Graph
    with local(restart_every_call=True):
        handle = concoord.replicated(graph).remote([1])
        assert concoord.upgrade(handle, type("Roads", (graph,), {"__module__": __name__})).size() == 1
        assert handle.size() == 1


def test_the_arguments_of_a_property_are_for_its_value(library: Any) -> None:
    store = concoord.replicated(library.Store).remote("aab")
    assert store.count("a") == 2
    with pytest.raises(TypeError, match="'int' object is not callable"):
        store.size(1)


def test_an_inherited_generator_is_read_to_its_end(library: Any) -> None:
    cls: Any = concoord.replicated(type("Own", (library.Store,), {"__module__": __name__}))
    store = cls.remote([1, 2, 3])
    assert next(store.each(1)) == 2
    assert list(store.doubled()) == [2, 4, 6]
    assert list(store.each_async()) == [1, 2, 3]
    with pytest.raises(TypeError, match=r"Own\.waiting awaits something that is not ready"):
        store.waiting()


def test_a_users_generator_raises_and_keeps_its_items(library: Any) -> None:
    class Inbox(library.Store):
        def _drain(self) -> Iterator[int]:
            while self.items:
                yield self.items.pop()

        def drain(self) -> Iterator[int]:
            return self._drain()

        @functools.singledispatchmethod  # The wrapper is a library's function, and the method is still the user's.
        def wrapped(self, _: object) -> Iterator[int]:
            return self._drain()

        @property
        def drained(self) -> Iterator[int]:
            return self._drain()

        def __getattr__(self, name: str) -> Any:
            return self._drain if name == "forwarded" else object.__getattribute__(self, name)

    inbox = concoord.replicated(Inbox).remote([1, 2, 3])
    proxy = concoord.proxy(inbox, library.Store)
    for call in (inbox.drain, proxy.drain, lambda: proxy.wrapped(0), lambda: proxy.drained, proxy.forwarded):
        with pytest.raises(TypeError, match=r"cannot be pickled.*such as a list"):
            call()
    assert list(proxy.each()) == [1, 2, 3]


@pytest.mark.parametrize(
    ("method", "args"), [("endless", ()), ("endless", (bytes(1 << 20),)), ("endless_async", ()), ("__iter__", ())]
)
def test_an_endless_generator_ends_in_an_error(library: Any, method: str, args: tuple[Any, ...]) -> None:
    store = concoord.replicated(library.Store).remote([1])
    with pytest.raises(concoord.ResultTooLarge, match=f"Store.{method} was stopped after yielding (65|100,001) items"):
        getattr(store, method)(*args)
    assert store.size() == 1


def test_a_result_of_the_replicated_class_can_be_copied(library: Any) -> None:
    cls: Any = concoord.replicated(type("Own", (library.Store,), {"__module__": __name__}))
    store = cls.remote([1])
    result = store.copy()
    assert type(result) is cls
    copies = [ray.get(store.copy.remote()), copy.deepcopy(result), result.copy(), library.clone(result)]
    assert [each.items for each in copies] == [[1]] * 4
    assert _unpickled(cloudpickle.dumps(result)).items == [1]
    with pytest.raises(TypeError, match="Own is replicated"):
        cls()


def _unpickled(data: bytes) -> Any:
    return pickle.loads(data)


def test_reading_a_handles_name_raises_if_that_hides_the_classs(library: Any) -> None:
    @concoord.replicated
    class Person:
        @property
        def name(self) -> str:
            return "Ada"

        def name_of(self, other: Any) -> Any:
            return other.name

        def itself(self) -> Any:
            return self

    cls: Any = Person
    person, store = cls.remote(), concoord.replicated(library.Store).options(name="store").remote()
    with pytest.raises(TypeError, match=r"concoord\.proxy\(handle, Person\)\.name"):
        _ = person.name
    assert concoord.proxy(person, cls).name == "Ada"
    for read in (lambda: store.name, lambda: person.name_of(store)):
        with pytest.raises(TypeError, match=r"could be Store\.name.*which is 'store'"):
            read()
    assert ray.get(person.itself.remote()) == person
    assert cls.options(name="people").keyed().name == "people"


DATABASE = ":memory:"


def test_a_database_in_memory_is_no_input_or_output() -> None:
    class Calculator:
        def add(self) -> Any:
            with closing(sqlite3.connect(":memory:")) as first, closing(sqlite3.connect(database=DATABASE)):
                return first.execute("select 1 + 2").fetchone()

    class Saver:
        def save(self) -> None:
            sqlite3.connect("saved.db")

    with local():
        assert concoord.replicated(Calculator).remote().add() == (3,)
    with pytest.raises(concoord.NotDeterministic, match="does input or output"):
        concoord.replicated(Saver)


def test_self_inside_a_result_of_a_proxy_is_the_proxy(library: Any) -> None:
    handle = concoord.replicated(library.Store).remote([1])
    store = concoord.proxy(handle, library.Store)
    assert store.view().store is asyncio.run(store.view_async()).store is store
    assert isinstance(handle.view().store, concoord.Handle)


def test_a_proxy_has_a_method_only_while_a_descriptor_gives_it_to_the_object(library: Any) -> None:
    store = concoord.proxy(concoord.replicated(library.Store).remote([1]), library.Store)
    assert store.pop() == 1
    assert not hasattr(store, "pop")


def test_a_proxy_reaches_a_librarys_method_called_name(library: Any) -> None:
    assert concoord.proxy(concoord.replicated(library.Store).remote(), library.Store).name() == "the store"


def test_a_librarys_async_method_that_needs_a_thread_gets_advice(library: Any) -> None:
    with pytest.raises(TypeError, match=r"cannot use a thread.*call the method's plain counterpart"):
        concoord.replicated(library.Store).remote().add_in_thread(1)


def test_an_argument_whose_unpickling_recurses_gets_advice(library: Any) -> None:
    with pytest.raises(RecursionError, match=r"An argument cannot be unpickled.*__getattr__"):
        concoord.replicated(library.Store).remote().add(library.Query())


def test_a_class_that_allows_no_subclass_gets_advice() -> None:
    with pytest.raises(concoord.ConfigurationError, match=r"builtins\.range .* no empty subclass.*in an attribute"):
        concoord.replicated(range)


def test_an_unpicklable_result_of_a_librarys_method_gets_advice(library: Any) -> None:
    with pytest.raises(TypeError, match=r"result cannot be pickled.*override it in a subclass"):
        concoord.replicated(library.Store).remote().nested()
