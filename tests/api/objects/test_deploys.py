"""``upgrade`` returns only if the object runs the code that it was given, or that of a higher release."""

from __future__ import annotations

import sys
import textwrap
from functools import partial
from types import ModuleType
from typing import Any

import pytest
import ray

import concoord_ray as concoord
from concoord_ray.cli.inspect import report_as_plain, report_as_text
from concoord_ray.testing import LocalEnsemble
from tests.api.objects.deploying import Release, release_fixture  # noqa: F401

TENANT = """
    import concoord_ray as concoord
    PRICE = 10

    @concoord.replicated
    class Tenant:
        def __init__(self):
            self.migrations = []
        def bill(self):
            return PRICE
        def show(self):
            return self.migrations

    def first(tenant): tenant.migrations.append("first")
    def second(tenant): tenant.migrations.append("second")
"""


def _deploy(release: Release, price: int, number: Any = None, migrate: str = "", **options: Any) -> Any:
    """Run a worker's startup lines, and return one key's object."""
    shop = release(TENANT, "10", str(price))
    if "tenants" not in concoord.list_objects():
        shop.Tenant.options(name="tenants").keyed()
    return concoord.upgrade("tenants", shop.Tenant, getattr(shop, migrate, None), release=number, **options)["acme"]


@pytest.mark.parametrize("numbers", [(9, 10, 11), ("1.9", "1.10rc1", " v1.10\n"), (None, None, 0)])
def test_a_higher_release_reverts(release: Release, concoord_local: LocalEnsemble, numbers: tuple[Any, ...]) -> None:
    billed = []
    for price, number in zip((10, 5, 10), numbers, strict=True):
        billed.append(_deploy(release, price, number).bill())
        concoord_local.restart()
    assert billed == [10, 5, 10]
    report = concoord.inspect("tenants")
    assert (report.version, report.release) == (3, str(numbers[-1]).strip())
    assert report_as_plain(report)["release"] == report.release
    assert f"release  {report.release}" in report_as_text(report)


def test_a_lower_release_does_nothing(release: Release) -> None:
    _deploy(release, 10, 1).bill()
    _deploy(release, 5, 3)
    for price, number in (10, 1), (7, 2):  # The object has never had release 2.
        tenant = _deploy(release, price, number, "first")
        assert (tenant.bill(), tenant.show(), concoord.inspect("tenants").release) == (5, [], "3")
    assert concoord.upgrade("tenants", release(TENANT).Tenant, release=2, dry_run=True).keeps_later


def test_a_release_with_unchanged_code_makes_no_version(release: Release) -> None:
    _deploy(release, 10, 1)
    _deploy(release, 10, 3)
    assert _deploy(release, 5, 2).bill() == 10
    assert concoord.inspect("tenants").version == 1


@pytest.mark.parametrize("price", [10, 7])
def test_the_same_release_with_other_code_is_refused(release: Release, price: int) -> None:
    _deploy(release, 10, 1)
    _deploy(release, 5, 2)
    with pytest.raises(concoord.UpgradeRefused, match="has release 2 already, with another version of Tenant"):
        _deploy(release, price, "2.0")
    assert _deploy(release, 5, 2).bill() == 5


def test_earlier_code_without_a_release_is_refused(release: Release) -> None:
    _deploy(release, 10)
    tenant = _deploy(release, 5)
    with pytest.raises(concoord.UpgradeRefused, match=r"release=.*force=True"):
        _deploy(release, 10)
    assert tenant.bill() == 5
    assert _deploy(release, 10, force=True).bill() == 10


def test_the_workers_of_a_release_do_not_undo_a_manual_rollback(release: Release) -> None:
    _deploy(release, 10, 1)
    _deploy(release, 5, 2)
    _deploy(release, 10, force=True)
    assert _deploy(release, 5, 2).bill() == 10
    assert concoord.inspect("tenants").release == "2 (upgraded since without release=)"
    assert _deploy(release, 5, 3).bill() == 5


def test_a_dry_run_and_a_refusal_record_no_release(release: Release) -> None:
    _deploy(release, 10, 1).bill()
    concoord.upgrade("tenants", release(TENANT).Tenant, release=5, dry_run=True)
    with pytest.raises(concoord.UpgradeRefused):
        concoord.upgrade("tenants", release(TENANT, "= []", "= self.other = []").Tenant, release=6)
    assert concoord.inspect("tenants").release == "1"


@pytest.mark.parametrize("number", ["", "a1b2c3d", 1.10, True, -1, b"1"])
def test_a_release_must_have_an_order(release: Release, number: Any) -> None:
    with pytest.raises(concoord.ConfigurationError, match="give a build number"):
        _deploy(release, 10, number)


def test_a_revert_repeats_a_migration_only_after_another(release: Release) -> None:
    _deploy(release, 10, 1).bill()
    _deploy(release, 5, 2, "first")
    _deploy(release, 7, 3)
    assert _deploy(release, 5, 4, "first").show() == ["first"]
    _deploy(release, 10, 5, "second")
    assert _deploy(release, 5, 6, "first").show() == ["first", "second", "first"]


def test_a_migration_that_never_ran_is_not_skipped(release: Release) -> None:
    assert _deploy(release, 10, 1, "first").show() == []  # A new object needs no migration.
    assert _deploy(release, 10, 1, "first").show() == []
    for number in (1, 2, None):
        with pytest.raises(concoord.UpgradeRefused, match=r"never run.*force=True"):
            _deploy(release, 10, number, "second")
    _deploy(release, 10, 2, "second", force=True)
    assert _deploy(release, 10, 2, "second").show() == ["second"]


BUFFER = """
    from __future__ import annotations
    import concoord_ray as concoord

    @concoord.replicated
    class Buffer:
        def __init__(self):
            self.rows, self.n_migrations = [], 0
        def add(self, rollout: Rollout):
            self.rows.append(rollout)
        def fresh(self, now):
            return [row.version for row in self.rows if not row.stale(now)], self.n_migrations

    def migrate(buffer): buffer.n_migrations += 1
"""
ROLLOUT = """
    from dataclasses import dataclass

    @dataclass
    class Rollout:
        version: int
        def stale(self, now):
            return now - self.version > 40
"""


@pytest.mark.parametrize("is_family", [False, True])
def test_an_edit_of_a_stored_class_is_deployed(
    release: Release, concoord_local: LocalEnsemble, *, is_family: bool
) -> None:
    def deploy(number: int | None, *edits: str) -> Any:
        rollout = release(ROLLOUT, *edits, name="models").Rollout
        concoord.upgrade("buffer", shop.Buffer, shop.migrate, release=number)
        return rollout

    shop = release(BUFFER)
    named = shop.Buffer.options(name="buffer")
    buffer = named.keyed()["a"] if is_family else named.remote()
    old = deploy(1)
    buffer.add(old(2))
    deploy(1, "now):", 'now):\n        "Whether it is too old."')
    assert concoord.inspect("buffer").version == 1
    new = deploy(2, "40", "1")
    concoord_local.restart()
    buffer.add(old(3))
    buffer.add(new(5))
    deploy(1)
    deploy(2, "40", "1")
    assert (buffer.fresh(5), concoord.inspect("buffer").version) == (([5], 0), 2)
    with pytest.raises(concoord.UpgradeRefused, match=r"this version of models\.Rollout before"):
        deploy(None)
    with pytest.raises(concoord.UpgradeRefused, match=r"another version of models\.Rollout"):
        deploy(2, "40", "2")
    deploy(3)
    assert buffer.fresh(5) == ([2, 3, 5], 0)


@pytest.mark.parametrize("is_family", [False, True])
@pytest.mark.parametrize(
    ("imports", "hint"),
    [
        ("from models import Rollout", "Rollout"),
        ("import models", "list['models.Rollout'] | None"),
        ("import models; Rollouts = tuple[models.Rollout, 'Rollouts']", "Rollouts"),
        ("if False: from models import Rollout as Run", "Run"),
    ],
)
def test_an_old_worker_does_not_choose_the_version_of_a_hinted_class(
    release: Release, concoord_local: LocalEnsemble, imports: str, hint: str, *, is_family: bool
) -> None:
    def load(*edits: str) -> tuple[Any, Any]:
        rollout = release(ROLLOUT, *edits, name="models").Rollout
        return rollout, release(BUFFER, ": Rollout", f": {hint}", "def migrate", f"{imports}\ndef migrate")

    _, shop = load()
    named = shop.Buffer.options(name="buffer")
    buffers = [*map(named.keyed().__getitem__, "ab")] if is_family else [named.remote()]
    buffers[0].fresh(0)
    _, shop = load("40", "1")
    concoord.upgrade("buffer", shop.Buffer, shop.migrate, release=2)
    concoord_local.restart()
    old, _ = load()
    for buffer in buffers:
        buffer.add(old(2))
        assert buffer.fresh(5) == ([], 0)
    assert concoord.inspect("buffer").version == 1


def test_a_class_that_the_first_key_has_received_is_deployed_for_all_keys(release: Release) -> None:
    shop = release(BUFFER)
    buffers = shop.Buffer.options(name="buffers").keyed()
    buffers["a"].add(release(ROLLOUT, "40", "1", name="models").Rollout(2))
    concoord.upgrade(buffers, shop.Buffer, release=2)
    buffers["b"].add(release(ROLLOUT, name="models").Rollout(2))
    assert buffers["b"].fresh(5) == ([], 0)


@pytest.mark.parametrize(
    "other",
    [
        "@concoord.replicated\nclass Rollout:\n    def f(self): return 40",
        "class Rollout:\n    file = (x for x in [40])",
        "class Rollout:\n    def f(self): return NOT_YET_DEFINED + 40",
    ],
    ids=["replicated", "unpicklable", "incomplete"],
)
def test_a_hinted_class_that_cannot_arrive_is_no_part_of_a_release(release: Release, other: str) -> None:
    edits = "def migrate", f"{other}\ndef migrate"
    buffer = release(BUFFER, *edits).Buffer.options(name="buffer").remote()
    for limit in "40", "1":
        assert concoord.upgrade(buffer, release(BUFFER, *edits, "40", limit).Buffer, release=1).fresh(0) == ([], 0)


@pytest.mark.parametrize("is_family", [False, True])
@pytest.mark.parametrize("is_restarted", [False, True])
def test_get_if_exists_refuses_calls_until_an_edited_stored_class_is_deployed(
    release: Release, concoord_local: LocalEnsemble, *, is_family: bool, is_restarted: bool
) -> None:
    def start(*edits: str) -> tuple[Any, Any]:
        rollout = release(ROLLOUT, *edits, name="models").Rollout
        return rollout, named.keyed()["a"] if is_family else named.remote()

    shop = release(BUFFER)
    named = shop.Buffer.options(name="buffer", get_if_exists=True)
    old, buffer = start()
    buffer.add(old(2))
    if is_restarted:
        concoord_local.restart()
    for no_edit in (), ("now):", 'now):\n        "Whether it is too old."'), ("40", "NOT_YET_DEFINED"):
        assert start(*no_edit)[1].fresh(5) == ([2], 0)
    _, never_deployed = start("40", "2")
    _, edited = start("40", "1")
    with pytest.raises(concoord.ObjectExists, match=r"another version of models\.Rollout.*upgrade\('buffer', Buffer\)"):
        edited.fresh(5)
    concoord.upgrade("buffer", shop.Buffer)
    assert edited.fresh(5) == start("40", "1")[1].fresh(5) == start()[1].fresh(5) == ([], 0)
    for refused in never_deployed, start("40", "2")[1]:
        with pytest.raises(concoord.ObjectExists):
            refused.fresh(5)


def test_an_old_worker_need_not_have_the_objects_stored_classes(release: Release) -> None:
    release(BUFFER).Buffer.options(name="buffer").remote()
    buffer = concoord.upgrade("buffer", release(BUFFER, "[], 0", "[], 1").Buffer)
    buffer.add(release(ROLLOUT, "40", "1", name="models").Rollout(2))
    release(ROLLOUT, name="models")
    assert release(BUFFER).Buffer.options(name="buffer", get_if_exists=True).remote().fresh(5) == ([], 0)


@pytest.mark.parametrize("is_family", [False, True])
@pytest.mark.parametrize("member", ["worker: str = WORKER", "def worker(self): return WORKER"])
def test_a_stored_class_may_use_a_value_that_differs_between_workers(
    release: Release, monkeypatch: pytest.MonkeyPatch, member: str, *, is_family: bool
) -> None:
    named = release(BUFFER).Buffer.options(name="buffer", get_if_exists=True)
    edits = (
        "@dataclass",
        "import os\nWORKER = os.environ['WORKER']\n@dataclass",
        "def stale",
        f"{member}\n    def stale",
    )
    for number in 1, 2:
        monkeypatch.setenv("WORKER", str(number))
        rollout = release(ROLLOUT, *edits, name="models").Rollout
        buffer = named.keyed()["a"] if is_family else named.remote()
        buffer.add(rollout(number))
    assert buffer.fresh(5) == ([1, 2], 0)


def test_an_old_worker_goes_on_if_a_release_brought_the_first_version_of_a_stored_class(release: Release) -> None:
    named = release(BUFFER).Buffer.options(name="buffer", get_if_exists=True)
    buffer = concoord.upgrade(named.remote(), release(BUFFER).Buffer, release=2)
    buffer.add(release(ROLLOUT, "40", "1", name="models").Rollout(2))
    release(ROLLOUT, name="models")
    assert named.remote().fresh(5) == ([], 0)


def test_a_class_of_another_script_is_no_edit(release: Release, monkeypatch: pytest.MonkeyPatch) -> None:
    def run_script(source: str) -> Any:
        monkeypatch.setitem(sys.modules, "__main__", script := ModuleType("__main__"))
        exec(textwrap.dedent(source), vars(script))
        return script

    named = release(BUFFER).Buffer.options(name="buffer", get_if_exists=True)
    named.remote().add(run_script(ROLLOUT).Rollout(2))
    run_script("class Rollout:\n    def start(self): ...")
    assert named.remote().fresh(5) == ([2], 0)


def test_the_values_of_a_map_are_upgraded(release: Release) -> None:
    rollouts = concoord.Map.options(name="rollouts").remote()
    rollouts.set("a", release(ROLLOUT, name="models").Rollout(2))
    assert concoord.upgrade(rollouts, concoord.Map).concoord_info().version == 1
    release(ROLLOUT, "40", "1", name="models")

    def drop_stale(values: Any) -> None:
        values.set("is stale", values.get("a").stale(5))

    assert concoord.upgrade(rollouts, concoord.Map, drop_stale).get("is stale") is True
    assert concoord.upgrade(rollouts, concoord.Map, drop_stale).concoord_info().version == 2


FEES = """
    import collections, time, concoord_ray as concoord
    BASE = 1
    FEES = {"tea": 3, "jam": BASE}
    SEEN = collections.defaultdict(int)
    STARTED = {"at": time.time_ns()}

    def see(item):
        SEEN[item] += 1
        STARTED["by"] = item

    @concoord.replicated(determinism="ignore")
    class Till:
        extras = {"bag": 1}
        def fee(self, item):
            if item is None:
                FEES[item] = Till.extras[item] = see(item)
            return FEES.setdefault(item, 0) + Till.extras["bag"] if item else 0
"""


@pytest.mark.parametrize("name", ["till", None])
@pytest.mark.parametrize("edit", [('"tea": 3', '"tea": 4'), ('"bag": 1', '"bag": 2')])
def test_an_edited_table_that_the_code_mutates_is_deployed(
    release: Release, concoord_local: LocalEnsemble, edit: tuple[str, str], name: str | None
) -> None:
    till = release(FEES).Till.options(name=name).remote()
    assert till.fee("tea") == 4
    assert concoord.upgrade(till, release(FEES, *edit).Till).fee("tea") == 5
    concoord_local.restart()
    assert concoord.upgrade(till, release(FEES, *edit).Till).concoord_info().version == 2
    with pytest.raises(concoord.UpgradeRefused, match="before"):
        concoord.upgrade(till, release(FEES).Till)
    assert concoord.upgrade(till, release(FEES).Till, release=1).fee("tea") == 4


@pytest.mark.filterwarnings("ignore:.*a method has changed")
def test_an_edited_table_does_not_drop_what_methods_have_added(release: Release) -> None:
    till = release(FEES).Till.options(name="till").remote()
    till.fee("cake")
    with pytest.raises(concoord.UpgradeRefused, match="changed the global 'FEES'"):
        concoord.upgrade(till, release(FEES, "BASE = 1", "BASE = 2").Till)
    assert till.fee("jam") == 2


@pytest.mark.parametrize("name", ["till", None])
def test_what_a_process_puts_into_a_variable_is_no_edit(release: Release, name: str | None) -> None:
    shop = release(FEES)
    shop.see("tea")
    till = shop.Till.options(name=name).remote()
    for item in ("jam", "cake"):
        shop = release(FEES)
        shop.see(item)
        assert concoord.upgrade(till, shop.Till, release=1).concoord_info().version == 1


ACCOUNT = """
    import asyncio, concoord_ray as concoord
    FEE = 100

    @concoord.replicated
    class Account:
        def __init__(self):
            self.fee, self.task = 0, asyncio.create_task(self._run())
        async def _run(self):
            await self._charge()
        async def _charge(self):
            while True:
                await self._rest()
                self.fee = FEE
        async def _rest(self):
            await asyncio.sleep(60)
        async def _ship(self):
            await asyncio.sleep(30)
            return "old"
        async def order(self):
            return await asyncio.gather(self._ship(), asyncio.wait_for(self._ship(), 99))
        def last_fee(self):
            return self.fee

    def restart(self):
        self.task.cancel()
        self.task = asyncio.create_task(self._run())
"""


@pytest.mark.parametrize("edit", [("= 100", "= 1"), ("= FEE", "= 1"), ("await self._charge()", "self.fee = 1")])
def test_an_edited_background_task_must_be_replaced(
    release: Release, concoord_local: LocalEnsemble, edit: tuple[str, str]
) -> None:
    account = release(ACCOUNT).Account.remote()
    shop = release(ACCOUNT, *edit)
    with pytest.raises(concoord.UpgradeRefused, match="background task of _run"):
        concoord.upgrade(account, shop.Account)
    concoord.upgrade(account, shop.Account, shop.restart)
    concoord_local.advance(600)
    assert account.last_fee() == 1


def test_tasks_that_soon_leave_their_old_code_refuse_nothing(release: Release, concoord_local: LocalEnsemble) -> None:
    account = release(ACCOUNT).Account.remote()
    order = account.order.remote()
    with pytest.warns(concoord.EditedClassWarning, match="older code"):
        concoord.upgrade(account, release(ACCOUNT, "sleep(60)", "sleep(50)", '"old"', '"new"').Account)
    concoord_local.advance(60)
    assert ray.get(order) == ["old", "old"]


TOKENS = """
    import functools, secrets, concoord_ray as concoord

    @functools.cache
    def signing_key():
        assert secrets
        return secrets.token_hex(4)

    @concoord.replicated
    class Tokens:
        @functools.cache
        def salt(self):
            assert self
            return secrets.token_hex(5)
        def keys(self):
            return [signing_key(), self.salt()]
"""


@pytest.mark.parametrize(("edit", "function"), [("(4)", "signing_key"), ("(5)", "Tokens.salt")])
def test_a_cached_result_is_not_dropped(release: Release, edit: str, function: str) -> None:
    tokens = release(TOKENS).Tokens.remote()
    edited = release(TOKENS, edit, "(6)").Tokens
    concoord.upgrade(tokens, edited, dry_run=True)  # Nothing is cached yet.
    keys = tokens.keys()
    with pytest.raises(concoord.UpgradeRefused, match=f"drop the cached results of shop.{function},"):
        concoord.upgrade(tokens, edited)
    assert tokens.keys() == keys
    renamed = release(TOKENS, edit, "(6)", function.rpartition(".")[2], "other").Tokens
    assert len(set(concoord.upgrade(tokens, renamed).keys()) & set(keys)) == 1


def test_a_docstring_keeps_the_cached_results(release: Release, concoord_local: LocalEnsemble) -> None:
    source = TOKENS.replace("assert secrets", "if not secrets: return").replace("assert self", "if not self: return")
    tokens = release(source).Tokens.remote()
    keys = tokens.keys()
    edits = "key():", 'key():\n    "A key."', "salt(self):", 'salt(self):\n        "A salt."', "return [", "return [1, "
    concoord.upgrade(tokens, release(source, *edits).Tokens)
    concoord_local.restart()
    assert tokens.keys() == [1, *keys]


CART = """
    import dataclasses, pydantic, concoord_ray as concoord
    from decimal import Decimal

    class Item(pydantic.BaseModel):
        price: float

    @concoord.replicated
    class Cart:
        def __init__(self):
            self.items = [Item(price=1.5)]

    def convert(cart):
        for item in cart.items:
            item.price = Decimal(str(item.price))
"""
#: A model, and a dataclass. Each with annotations that are evaluated, and in quotes.
kinds = pytest.mark.parametrize("kind", [(), ("class Item(pydantic.BaseModel)", "@dataclasses.dataclass\nclass Item")])
hints = pytest.mark.parametrize("evaluates", [True, False])


@kinds
@hints
def test_a_dry_run_catches_a_changed_field_type(release: Release, kind: tuple[str, ...], *, evaluates: bool) -> None:
    release = partial(release, evaluates_annotations=evaluates)
    cart = release(CART, *kind).Cart.remote()
    shop = release(CART, *kind, ": float", ": Decimal")
    with pytest.raises(concoord.UpgradeRefused, match=r"price of Item now has the type Decimal.* a float"):
        concoord.upgrade(cart, shop.Cart, dry_run=True)
    assert concoord.upgrade(cart, shop.Cart, shop.convert).concoord_info().version == 2


@kinds
@pytest.mark.parametrize("hint", ["float | None", "Decimal | float", "object", "pydantic.PositiveFloat", "complex"])
def test_a_wider_field_type_is_accepted(release: Release, kind: tuple[str, ...], hint: str) -> None:
    cart = release(CART, *kind).Cart.remote()
    assert concoord.upgrade(cart, release(CART, *kind, ": float", f": {hint}").Cart).concoord_info().version == 2


def test_a_changed_field_type_is_caught_in_the_values_of_a_map(release: Release) -> None:
    items = concoord.Map.remote({"tea": release(CART, ": float", ": list[float]").Item(price=[1.5])})
    release(CART, ": float", ": list[Decimal]")
    with pytest.raises(concoord.UpgradeRefused, match="price of Item"):
        concoord.upgrade(items, concoord.Map, dry_run=True)
