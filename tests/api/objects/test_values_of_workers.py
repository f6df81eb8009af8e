"""Workers with the same source are not refused if a stored class uses a value that differs between them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

import concoord_ray as concoord
from concoord_ray.testing import LocalEnsemble
from tests.api.objects.deploying import Release, release_fixture  # noqa: F401

SETTINGS = """
    import os
    HOST = os.environ["WORKER"]
    LIMIT = 40
"""
MODELS = """
    import dataclasses, datetime, pydantic
    try:
        from settings import HOST, LIMIT
    finally:
        PERIOD = datetime.timedelta(days=1)

    @dataclasses.dataclass
    class Rollout:
        version: int
        def origin(self):
            return HOST
        def limit(self):
            return LIMIT * PERIOD.days
"""
SHOP = """
    import concoord_ray as concoord
    from models import Rollout

    @concoord.replicated
    class Buffer:
        def __init__(self):
            self.rows, self.n_migrations = [], 0
        def add(self, row: Rollout):
            self.rows.append(row)
        def show(self):
            return self.rows[0].origin(), self.rows[0].limit(), self.n_migrations

    def migrate(buffer): buffer.n_migrations += 1
"""
#: The ways to mention the stored class, as edits of ``SHOP``.
hints = pytest.mark.parametrize(
    "hint",
    [
        (),
        (": Rollout", ": 'Rollout'"),
        (": Rollout", ""),
        ("row: Rollout):", "row) -> Rollout:"),
        ("append(row)", "append(Rollout(version=row.version))"),
    ],
    ids=["evaluated", "quoted", "none", "returned", "constructed"],
)
Start = Callable[..., Any]


@pytest.fixture
def start(release: Release, monkeypatch: pytest.MonkeyPatch) -> Start:
    """Return a function that runs a worker's startup lines, stores a value, and returns what the object shows."""

    def start(host: str, number: int | None, *, is_family: bool = False, **edits: tuple[str, ...]) -> Any:
        monkeypatch.setenv("WORKER", host)
        for name, source in ("settings", SETTINGS), ("models", MODELS), ("shop", SHOP):
            shop = release(source, *edits.get(name, ()), name=name, evaluates_annotations=True)
        named = shop.Buffer.options(name="buffer", get_if_exists=True)
        buffer = named.keyed()["a"] if is_family else named.remote()
        concoord.upgrade("buffer", shop.Buffer, shop.migrate, release=number)
        buffer.add(shop.Rollout(version=1))
        return buffer.show()

    return start


@hints
@pytest.mark.parametrize("is_family", [False, True])
def test_the_workers_of_one_release_change_nothing(
    start: Start, concoord_local: LocalEnsemble, hint: tuple[str, ...], *, is_family: bool
) -> None:
    for _ in range(2):  # Without a hint, only the second upgrade finds the class.
        start("a", 1, shop=hint, is_family=is_family)
    concoord_local.restart()
    assert [start(host, 1, shop=hint, is_family=is_family) for host in "bca"] == [("a", 40, 0)] * 3
    assert concoord.inspect("buffer").version == 1


@pytest.mark.parametrize(
    "edits",
    [
        ("version: int", "version: int\n    host: str = HOST", "return HOST", "return self.host"),
        ("origin(self)", "origin(self, host=HOST)", "return HOST", "return host"),
        ("version: int", "version: int\n    host = HOST", "return HOST", "return self.host"),
        ("@dataclasses.dataclass\nclass Rollout:", "class Rollout(pydantic.BaseModel):\n    host: str = HOST"),
    ],
    ids=["field", "default", "attribute", "pydantic"],
)
def test_the_value_may_be_anywhere_in_the_class(start: Start, edits: tuple[str, ...]) -> None:
    assert [start(host, 1, models=edits) for host in "ab"] == [("a", 40, 0)] * 2


@hints
@pytest.mark.parametrize("numbers", [(None, None, None), (1, 2, 3)])
def test_any_other_upgrade_deploys_the_values_without_migrating(
    start: Start, hint: tuple[str, ...], numbers: tuple[int | None, ...]
) -> None:
    shown = [start(host, number, shop=hint) for host, number in zip("aba", numbers, strict=True)]
    assert shown == [(host, 40, 0) for host in "aba"]


@pytest.mark.parametrize("hint", [(), (": Rollout", ": 'Rollout'")])
@pytest.mark.parametrize("edit", [{"settings": ("40", "80")}, {"models": ("days=1", "days=2")}])
def test_an_edit_still_needs_a_higher_release(start: Start, hint: tuple[str, ...], edit: dict[str, Any]) -> None:
    start("a", 1, shop=hint)
    with pytest.raises(concoord.UpgradeRefused, match="has release 1 already"):
        start("b", 1, shop=hint, **edit)
    assert start("b", 2, shop=hint, **edit)[:2] == start("c", 1, shop=hint)[:2] == ("b", 80)
    with pytest.raises(concoord.UpgradeRefused, match="before"):
        start("d", None, shop=hint)


def test_a_value_that_the_objects_own_methods_read_counts(start: Start) -> None:
    edits = "import Rollout", "import HOST, Rollout", "self.rows[0].origin()", "HOST"  # It might be a price.
    start("a", 1, shop=edits)
    with pytest.raises(concoord.UpgradeRefused, match="differs between processes"):
        start("b", 1, shop=edits)
