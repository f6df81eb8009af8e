"""An unchanged class is never a new version, and every edit is."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import Any

import pytest

import concoord_ray as concoord
from concoord_ray.api.objects.versions import has_had_class
from concoord_ray.on_ray.ray_private import remote_functions
from concoord_ray.runtime.pickling.class_versions.code_fingerprints import fingerprints_of
from concoord_ray.runtime.ray_objects import remote_code
from concoord_ray.testing import LocalEnsemble
from tests.api.objects.deploying import Release, release_fixture  # noqa: F401

TILL = """
    import dataclasses, functools, pydantic, concoord_ray as concoord
    FEE = 1

    class Price(pydantic.BaseModel):
        cents: int = 0

    @dataclasses.dataclass(order=False)
    class Sale:
        cents: int
        def is_large(self):
            if self.cents > 100:
                return True

    @functools.cache
    def fee(cents):
        total = 0
        for _ in range(2):
            total += FEE
        total += 1
        return total or None

    @concoord.replicated
    class Till:
        def __init__(self):
            self.total = 3
        def pay(self, euros, unit="euro"):
            self.total += 100 * euros + fee(Price().cents)
            self.sale = Sale(sum(each for each in {1, 2}))
        def read(self):
            return self.total

    def to_cents(till):
        till.total *= 100
"""
DOCSTRINGS = [
    ('unit="euro"):', 'unit="euro"):\n        "Take a payment."'),
    ("def fee(cents):", 'def fee(cents):\n    """The fee.\n\n    In cents."""'),
    ("def read(self):", 'def read(self):\n        "The total."'),
    ("def is_large(self):", 'def is_large(self):\n        "Whether it is large."'),
    ("def to_cents(till):", 'def to_cents(till):\n    "Convert."'),
]
EDITS = [
    ("FEE = 1", "FEE = 2"),
    ("100 * euros", "100.0 * euros"),
    ('"euro"', '"pound"'),
    ("    total += 1\n", "        total += 1\n"),
    ("order=False", "order=True"),
    ("cents: int = 0", "cents: int = 1"),
    ("cents: int\n", "cents: float\n"),
    ("> 100", ">= 100"),
    ("{1, 2}", "{1, 3}"),
    ("euros, unit", "euros, *, unit"),
]
#: An object without a name has no fingerprints, like one that an earlier release has created.
names = pytest.mark.parametrize("name", ["till", None])


def _fails(_: Any) -> None:
    raise AssertionError("migrate has run")


def test_fingerprints_by_syntax_are_those_that_snapshots_store(release: Release) -> None:
    shop = release(TILL)
    assert [fingerprints_of(code)[-1].hex() for code in (shop.Sale, shop.fee.__wrapped__, shop.to_cents)] == [
        "6cb1b8cdce7a468481481604936bda47" if sys.version_info < (3, 14) else "745dd27c56908815b965ad4ab7606057",
        "d15b3e40869d83489fed9b35393d381e",
        "6692a9b9d2f611052530874c9ad54f07",
    ]


@pytest.mark.parametrize("has_file", [True, False])
@pytest.mark.parametrize("edit", DOCSTRINGS)
def test_a_docstring_does_not_repeat_a_migration(release: Release, edit: tuple[str, str], *, has_file: bool) -> None:
    till = release(TILL, "100 * euros", "euros").Till.options(name="till").remote()
    for edits in ((), edit, ()):
        shop = release(TILL, *edits, has_file=has_file)
        concoord.upgrade(till, shop.Till, shop.to_cents, release=2)
        assert has_had_class(till, shop.Till)
    assert (till.read(), concoord.inspect("till").version) == (300, 2)


@names
@pytest.mark.parametrize("edit", DOCSTRINGS)
def test_a_docstring_is_no_edit(
    release: Release, concoord_local: LocalEnsemble, edit: tuple[str, str], name: str | None
) -> None:
    till = release(TILL).Till.options(name=name).remote()
    till.pay(1)
    concoord_local.restart()
    documented = release(TILL, *edit).Till
    assert has_had_class(till, documented)
    assert concoord.upgrade(till, documented, _fails).concoord_info().version == 1


@names
@pytest.mark.parametrize("has_file", [True, False])
@pytest.mark.parametrize("edit", EDITS)
def test_an_edit_is_a_new_version(release: Release, edit: tuple[str, str], name: str | None, *, has_file: bool) -> None:
    old = release(TILL, has_file=has_file).Till
    till = old.options(name=name).remote()
    edited = release(TILL, *edit, has_file=has_file).Till
    assert not has_had_class(till, edited)
    assert concoord.upgrade(till, edited).concoord_info().version == 2
    assert has_had_class(till, old)


def test_another_compiler_makes_no_new_version(release: Release, monkeypatch: pytest.MonkeyPatch) -> None:
    till = release(TILL).Till.options(name="till").remote()
    # ``optimize`` stands for a patch of Python: this process compiles the same text to other bytecode.
    source = TILL.replace("return self.total", "assert self.total\n            return self.total")
    concoord.upgrade(till, release(source).Till)
    real = compile
    monkeypatch.setattr("builtins.compile", lambda *args, **kwargs: real(*args, **kwargs | {"optimize": 1}))
    recompiled = release(source).Till
    assert has_had_class(till, recompiled)
    assert concoord.upgrade(till, recompiled).concoord_info().version == 2


@names
def test_what_pydantic_adds_to_a_model_makes_no_new_version(release: Release, name: str | None) -> None:
    shop = release(TILL)
    shop.Price.model_computed_fields = {}  # As releases before 2.10 did.
    till = shop.Till.options(name=name).remote()
    assert concoord.upgrade(till, release(TILL).Till, _fails).concoord_info().version == 1


def test_an_earlier_releases_ensemble_repeats_no_migration(release: Release, monkeypatch: pytest.MonkeyPatch) -> None:
    till = release(TILL).Till.options(name="till").remote()
    monkeypatch.setattr("concoord_ray.api.objects.deploying.read_versions", lambda *_, **__: None)
    documented = release(TILL, "def read(self):", 'def read(self):\n        "The total."', "FEE = 1", "FEE = 2")
    with pytest.raises(concoord.OtherVersion, match=r"concoord\.restart"):
        concoord.upgrade(till, documented.Till, _fails)
    extended = release(TILL, "def read(self):", "def reset(self): ...\n    def read(self):")
    assert concoord.upgrade(till, extended.Till, extended.to_cents).read() == 300


CONVERSION = """
    def to_cents(till):
        if getattr(till, "unit", None) is None:
            scale(till, 100)

    def scale(till, factor):
        till.total *= factor
"""
_OF_MIGRATE = "def to_cents(till):", 'def to_cents(till):\n    "Convert."'
_OF_HELPER = "factor):", 'factor):\n    "Multiply."'


def _migrated_by_an_earlier_release(release: Release, *edits: str) -> tuple[Any, Any]:
    """Return an object that has recorded only the version of its ``migrate`` function, and its class."""
    till = (
        release(TILL, "def read(self):", "def old(self): ...\n    def read(self):").Till.options(name="till").remote()
    )
    cls = release(TILL).Till
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("concoord_ray.api.objects.deploying.read_versions", lambda *_, **__: None)
        concoord.upgrade(till, cls, release(CONVERSION, *edits, name="conversion").to_cents)
    return till, cls


@pytest.mark.parametrize(
    ("before", "added"),
    [((), _OF_MIGRATE), ((), _OF_HELPER), ((), _OF_MIGRATE + _OF_HELPER), (_OF_HELPER, _OF_MIGRATE)],
)
def test_a_docstring_does_not_hide_an_earlier_releases_migration(
    release: Release, before: tuple[str, ...], added: tuple[str, ...]
) -> None:
    till, cls = _migrated_by_an_earlier_release(release, *before)
    assert concoord.upgrade(till, cls, release(CONVERSION, *before, *added, name="conversion").to_cents).read() == 300


def test_a_migration_that_may_have_run_is_not_said_to_be_new(release: Release) -> None:
    till, cls = _migrated_by_an_earlier_release(release)
    with pytest.raises(concoord.UpgradeRefused, match=r"may be this one.*remove migrate.*converted twice"):
        concoord.upgrade(till, cls, release(CONVERSION, "100", "10", name="conversion").to_cents)
    assert concoord.upgrade(till, cls).read() == 300


@names
def test_the_methods_of_a_script_count(concoord_local: LocalEnsemble, name: str | None) -> None:
    def run_script(price: int) -> Any:
        namespace: dict[str, Any] = {"__name__": "__main__"}
        exec(f"class Till:\n    def price(self): return {price}", namespace)
        return concoord.replicated(namespace["Till"])

    till = run_script(1).options(name=name).remote()
    assert concoord.upgrade(till, run_script(2)).price() == 2


TRAINER = """
    import ray, concoord_ray as concoord
    RATE = 1

    @ray.remote(num_cpus=1)
    def step(x):
        print(x * RATE + 5)

    @ray.remote
    class Worker:
        def work(self):
            print(7)

    @concoord.replicated
    class Trainer:
        def train(self):
            self.ref = step.remote(1)
        def hire(self):
            self.worker = Worker.options(num_cpus=0).remote()
"""


@pytest.fixture
def pickled_tasks(concoord_local: LocalEnsemble, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Pickle tasks as on Ray. The local ensemble would only number them."""
    assert remote_code.of_ray is not None
    with monkeypatch.context() as patch:
        patch.setattr(remote_code, "of_ray", remote_code.of_ray._replace(dumps=remote_functions.dumps))
        yield


@pytest.mark.usefixtures("pickled_tasks")
@names
@pytest.mark.parametrize("line", ["def train(self):", "def step(x):", "def work(self):"])
def test_a_docstring_is_no_edit_of_a_class_with_ray_tasks(release: Release, line: str, name: str | None) -> None:
    trainer = release(TRAINER).Trainer.options(name=name).remote()
    documented = release(TRAINER, line, f'{line}\n{" " * (8 if "self" in line else 4)}"Do it."').Trainer
    assert concoord.upgrade(trainer, documented, _fails).concoord_info().version == 1


@pytest.mark.usefixtures("pickled_tasks")
@names
@pytest.mark.parametrize(
    "edit", [("+ 5", "+ 6"), ("(7)", "(8)"), ("num_cpus=1", "num_cpus=2"), ("RATE = 1", "RATE = 2")]
)
def test_an_edited_ray_task_is_a_new_version(release: Release, edit: tuple[str, str], name: str | None) -> None:
    trainer = release(TRAINER).Trainer.options(name=name).remote()
    assert concoord.upgrade(trainer, release(TRAINER, *edit).Trainer).concoord_info().version == 2


_WITH_HELPER = "print(x * RATE + 5)", "print(score(x))\n\ndef score(x):\n    return x + 5"


@pytest.mark.usefixtures("pickled_tasks")
def test_a_migration_is_not_skipped_if_a_helper_that_a_task_imports_may_be_edited(release: Release) -> None:
    trainer, other = (release(TRAINER, *_WITH_HELPER).Trainer.remote() for _ in range(2))
    edited = release(TRAINER, *_WITH_HELPER, "+ 5", "+ 6").Trainer
    with pytest.raises(concoord.UpgradeRefused, match="code that its Ray tasks import"):
        concoord.upgrade(trainer, edited, _fails)
    concoord.upgrade(trainer, edited)
    documented = release(TRAINER, *_WITH_HELPER, "def train(self):", 'def train(self):\n        "Do it."').Trainer
    assert concoord.upgrade(other, documented, _fails).concoord_info().version == 1


def test_a_task_that_cannot_be_loaded_counts_as_edited(release: Release) -> None:
    trainer = release(TRAINER).Trainer.remote()
    assert concoord.upgrade(trainer, release(TRAINER, "+ 5", "+ 6").Trainer).concoord_info().version == 2


@pytest.mark.usefixtures("pickled_tasks")
def test_comparing_tasks_leaves_the_classes_of_this_process_alone(release: Release) -> None:
    shop = release(TRAINER, "print(7)", "return RATE")
    trainer = shop.Trainer.remote()
    shop.RATE = 2
    concoord.upgrade(trainer, shop.Trainer)
    shop.RATE = 3
    assert shop.Worker.__ray_actor_class__().work() == 3


@pytest.fixture
def earlier_caller(monkeypatch: pytest.MonkeyPatch) -> None:
    """Send upgrades as 1.0.0rc4 does: with the ids of classes, and without fingerprints."""
    monkeypatch.setattr("concoord_ray.api.objects.upgrading.prepare_for", lambda _, command, **__: command)


@pytest.mark.usefixtures("earlier_caller")
@pytest.mark.parametrize("is_family", [False, True])
def test_an_earlier_releases_caller_repeats_no_migration(
    release: Release, concoord_local: LocalEnsemble, *, is_family: bool
) -> None:
    named = release(TILL, "100 * euros", "euros").Till.options(name="till")
    till = named.keyed()["a"] if is_family else named.remote()
    till.read()
    for edits in (), DOCSTRINGS[0], DOCSTRINGS[0], DOCSTRINGS[0] + DOCSTRINGS[3]:
        shop = release(TILL, *edits)
        concoord.upgrade("till", shop.Till, shop.to_cents)
        concoord_local.restart()
    assert till.read() == 300
    shop = release(TILL, "FEE = 1", "FEE = 2")
    concoord.upgrade("till", shop.Till, shop.to_cents)
    assert till.read() == 30_000


@pytest.mark.usefixtures("earlier_caller")
@pytest.mark.skipif(sys.version_info >= (3, 14), reason="a docstring changes no id")
def test_an_earlier_releases_caller_migrates_no_unchanged_class(release: Release) -> None:
    till = release(TILL).Till.remote()
    shop = release(TILL, *DOCSTRINGS[0])
    assert concoord.upgrade(till, shop.Till, shop.to_cents).read() == 3
    shop = release(TILL, *DOCSTRINGS[0], *DOCSTRINGS[3], "*= 100", "*= 10")
    with pytest.raises(concoord.UpgradeRefused, match="force=True"):
        concoord.upgrade(till, shop.Till, shop.to_cents)
    assert concoord.upgrade(till, shop.Till, shop.to_cents, force=True).read() == 30
