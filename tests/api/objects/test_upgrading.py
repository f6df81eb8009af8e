"""Deploys as a user makes them: what goes on, what is refused, and what ``upgrade`` says."""

from __future__ import annotations

import re
import textwrap
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import ray

import concoord_ray as concoord
from concoord_ray.cli.inspect import report_as_text
from concoord_ray.cli.ps import lock_table_as_text
from concoord_ray.testing import LocalEnsemble
from tests.api.objects.deploying import Release, release_fixture  # noqa: F401
from tests.executor.state_machine.log import result
from tests.runtime.coroutines.restored import RebornLog
from tests.runtime.pickling.releases import Load

goes_on_with_older_code = pytest.mark.filterwarnings("ignore:.*older code")


SHOP = """
    import asyncio, enum, concoord_ray as concoord
    from dataclasses import dataclass

    class State(enum.Enum):
        PAID = 1
        SHIPPED = 2

    @dataclass
    class Parcel:
        item: str

    def label(item):
        return f"old {item}"

    @concoord.replicated
    class Shop:
        def __init__(self):
            self.events = []
        async def order(self, item):
            self._charge(item)
            await asyncio.sleep(60)
            self._ship(Parcel(item), State.SHIPPED)
            return label(item)
        def _charge(self, item):
            self.events.append("charged")
        def _ship(self, parcel, state):
            self.events.append("shipped")
        def show(self):
            return self.events
"""
NEW_ATTRIBUTES = "self.events = []", "self.events = []\n        self.__seen = {'limit': limit}\n        self.notes = []"


def test_a_running_order_finishes_with_its_code(release: Release, concoord_local: LocalEnsemble) -> None:
    shop = release(SHOP).Shop.options(name="shop").remote()
    orders = [shop.order.remote("tea") for _ in range(2)]
    edits = "label(item)", "label(item, 1)", "def label(item, 1)", "def label(item, n)", "old {", "new {"
    with pytest.warns(concoord.EditedClassWarning, match=r"2 calls of order, suspended in Shop.order at .*shop.py:22"):
        concoord.upgrade(shop, release(SHOP, *edits, '"shipped"', '"sent"').Shop)
    concoord_local.restart()
    for text in (lock_table_as_text(concoord.ps()), report_as_text(concoord.inspect("shop"))):
        assert "Running older code:\n  shop (Shop)  2 calls of order, suspended in Shop.order at shop.py:22" in text
    orders.append(shop.order.remote("jam"))
    concoord_local.advance(60)
    assert ray.get(orders) == ["old tea", "old tea", "new jam"]
    assert shop.show() == ["charged"] * 3 + ["sent"] * 3
    assert concoord.ps().older == concoord.inspect("shop").older == ()


def test_a_call_whose_code_is_unchanged_does_not_count_as_older(release: Release) -> None:
    shop = release(SHOP).Shop.remote()
    shop.order.remote("tea")
    concoord.upgrade(shop, release(SHOP, '"shipped"', '"sent"', "item: str", "item: str\n    grams: int = 0").Shop)
    assert concoord.ps().older == ()


def test_old_code_is_kept_through_upgrades_until_its_last_call_ends(release: Release) -> None:
    log = RebornLog()
    client = log.open()
    plain = SHOP.replace("@concoord.replicated", "")
    shop = client.create(release(plain).Shop)
    client.park(shop, "order", "tea")
    # The second release has the same helper, and only the third another.
    client.upgrade(shop, release(plain, "sleep(60)", "sleep(50)").Shop)
    client.upgrade(shop, release(plain, "sleep(60)", "sleep(40)", "old {", "new {").Shop)
    snapshot = bytes(log.machines[0].snapshot())
    assert (b"sleep(60)" in snapshot, b"sleep(50)" in snapshot) == (True, False)
    assert list(map(result, log.pass_time(61))) == ["old tea"]
    assert b"sleep(60)" not in bytes(log.machines[0].snapshot())


@goes_on_with_older_code
@pytest.mark.parametrize("rolls_back", [False, True])
def test_calls_keep_their_own_helpers_in_a_group_with_several_versions(
    release: Release, concoord_local: LocalEnsemble, *, rolls_back: bool
) -> None:
    source = SHOP + "        def meet(self, other): self.other = other"
    old = release(source).Shop
    one, other = (old.options(name=name).remote() for name in ("one", "other"))
    one.meet(other)
    orders = [shop.order.remote("tea") for shop in (one, other)]
    concoord.upgrade(one, new := release(source, "old {", "new {").Shop)
    assert [tasks.name for tasks in concoord.ps().older] == ["one"]
    orders.append(one.order.remote("tea"))
    if rolls_back:
        concoord.upgrade(one, old, force=True)
    else:
        concoord.upgrade(other, new)
    expected = [("one", 1)] if rolls_back else [("one", 1), ("other", 1)]
    assert [(tasks.name, tasks.count) for tasks in concoord.ps().older] == expected
    concoord_local.advance(60)
    assert ray.get(orders) == ["old tea", "old tea", "new tea"]


def test_a_call_that_will_use_super_refuses_a_class_of_another_name(release: Release) -> None:
    source = SHOP.replace("return label(item)", "return super().__repr__()")
    shop = release(source).Shop.remote()
    shop.order.remote("tea")
    with pytest.raises(concoord.UpgradeRefused, match=r"super\(\) needs"):
        concoord.upgrade(shop, release(source, "Shop", "Store").Store)


@goes_on_with_older_code
def test_an_older_call_keeps_the_helpers_of_another_module(release: Release, concoord_local: LocalEnsemble) -> None:
    source = SHOP.replace("import asyncio,", "import texts, asyncio,").replace("label(item)\n", "texts.label(item)\n")
    helpers = "WORD = 'old'\ndef label(item): return word(), item\ndef word(): return WORD"
    release(helpers, name="texts")
    shop = release(source).Shop.remote()
    order = shop.order.remote("tea")
    for word in ("newer", "newest"):
        release(helpers, "old", word, name="texts")
        concoord.upgrade(shop, release(source).Shop)
        concoord_local.restart()
    assert len(concoord.ps().older) == 1
    concoord_local.advance(60)
    assert ray.get(order) == ("old", "tea")


@pytest.mark.parametrize(
    ("edits", "reason"),
    [
        (("_ship", "_send"), "self._ship is gone"),
        (("parcel, state)", "parcel, state, day)"), "self._ship does not take its arguments"),
        (("def _ship", "async def _ship", "self._ship", "await self._ship"), "self._ship has become async"),
        (("def _ship(self, parcel, state)", "@property\n    def _ship(self)"), "self._ship has become a property"),
        (("SHIPPED", "SENT"), "State.SHIPPED is gone"),
        (
            ("item: str", "item: str\n    grams: int", "Parcel(item)", "Parcel(item, 1)"),
            "Parcel does not take its arguments",
        ),
    ],
)
def test_an_upgrade_is_refused_while_a_call_needs_what_is_gone(
    release: Release, concoord_local: LocalEnsemble, edits: tuple[str, ...], reason: str
) -> None:
    shop = release(SHOP).Shop.options(name="shop").remote()
    order = shop.order.remote("tea")
    new = release(SHOP, *edits).Shop
    with pytest.raises(concoord.UpgradeRefused, match=f"A call of order is suspended in .* But {reason}"):
        concoord.upgrade(shop, new)
    concoord_local.advance(60)
    assert (ray.get(order), concoord.inspect("shop").version) == ("old tea", 1)
    assert concoord.upgrade(shop, new).concoord_info().version == 2


COURIER = """
    import asyncio, concoord_ray as concoord
    @concoord.replicated
    class Courier:
        async def order(self):
            await asyncio.sleep(60)
            return await self._ship()
        async def _send(self): return "sent"
        async def _ship(self): return await self._send()
"""
ASYNC_SHIP = "async def _ship(self): return await self._send()"
PLAIN_SHIP = "def _ship(self): return self._send()"


@goes_on_with_older_code
@pytest.mark.parametrize(
    ("old", "new", "use"),
    [
        (ASYNC_SHIP, PLAIN_SHIP, "await self._ship()"),
        (ASYNC_SHIP, "def _ship(self): return asyncio.sleep(0, 'sent')", "await self._ship()"),
        (PLAIN_SHIP, ASYNC_SHIP, "await self._ship()"),
        (PLAIN_SHIP, ASYNC_SHIP, "await asyncio.create_task(self._ship())"),
        (PLAIN_SHIP, ASYNC_SHIP, "(await asyncio.gather(*(self._ship() for _ in 'ab')))[0]"),
    ],
)
def test_a_plain_method_that_returns_a_coroutine_is_as_good_as_an_async_one(
    release: Release, concoord_local: LocalEnsemble, old: str, new: str, use: str
) -> None:
    courier = release(COURIER, ASYNC_SHIP, old, "await self._ship()", use).Courier.remote()
    order = courier.order.remote()
    concoord.upgrade(courier, release(COURIER, ASYNC_SHIP, new).Courier)
    concoord_local.advance(60)
    assert ray.get(order) == "sent"


@pytest.mark.parametrize("body", ["return str(self)", "asyncio.create_task(self._send())"])
def test_a_method_that_a_call_will_await_must_still_return_something_to_await(release: Release, body: str) -> None:
    courier = release(COURIER).Courier.remote()
    courier.order.remote()
    with pytest.raises(concoord.UpgradeRefused, match=r"self\._ship is no longer async"):
        concoord.upgrade(courier, release(COURIER, ASYNC_SHIP, f"def _ship(self): {body}").Courier)


@goes_on_with_older_code
def test_a_method_that_a_call_has_behind_it_may_go(release: Release, concoord_local: LocalEnsemble) -> None:
    shop = release(SHOP).Shop.remote()
    order = shop.order.remote("tea")
    concoord.upgrade(shop, release(SHOP, "_charge", "_bill", "def order", "def buy").Shop)
    concoord_local.advance(60)
    assert ray.get(order) == "old tea"


@pytest.mark.parametrize("predicate", ["self._is_open", "lambda: self._is_open()"])
def test_the_predicate_of_a_waiting_call_must_stay(release: Release, predicate: str) -> None:
    source = f"""
        import asyncio, concoord_ray as concoord
        @concoord.replicated
        class Gate:
            def __init__(self): self.changed = asyncio.Condition()
            def _is_open(self): return False
            async def enter(self):
                async with self.changed:
                    await self.changed.wait_for({predicate})
    """
    gate = release(source).Gate.remote()
    gate.enter.remote()
    with pytest.raises(concoord.UpgradeRefused, match=r"self\._is_open is gone"):
        concoord.upgrade(gate, release(source, "_is_open", "_admits").Gate)


def test_migrate_may_cancel_a_call_that_needs_what_is_gone(release: Release) -> None:
    source = SHOP.replace("self._charge(item)", "self.running = asyncio.current_task()")
    shop = release(source).Shop.remote()
    order = shop.order.remote("tea")
    concoord.upgrade(shop, release(source, "_ship", "_send").Shop, lambda self: self.running.cancel())
    with pytest.raises(concoord.CallCancelled):
        ray.get(order)


def test_the_refusal_lists_all_reasons(release: Release) -> None:
    shop = release(SHOP).Shop.remote()
    shop.order.remote("tea")
    edits: tuple[str, ...] = *NEW_ATTRIBUTES, "__init__(self)", "__init__(self, limit=5)", "_ship", "_send"
    with pytest.raises(concoord.UpgradeRefused, match=r"(?s)self\.notes.*_ship is gone.*check=False"):
        concoord.upgrade(shop, release(SHOP, *edits).Shop)


def test_an_attribute_that_the_class_supplies_is_not_missed(release: Release) -> None:
    shop = release(SHOP).Shop.remote()
    edits = "self.events = []", "self.events = []\n        self.limit = 5", "class Shop:", "class Shop:\n    limit = 1"
    assert concoord.upgrade(shop, release(SHOP, *edits).Shop).concoord_info().version == 2


def add_notes(self: Any) -> None:
    self.notes = []


def add_event(self: Any, text: str = "migrated") -> None:
    self.events.append(text)


def test_a_migrate_function_that_comes_too_late_is_refused(release: Release, concoord_local: LocalEnsemble) -> None:
    old = release(SHOP).Shop
    shop = old.remote()
    concoord.upgrade(shop, old, add_notes)  # The object was created with this class, and needs no migration.
    new = release(SHOP, "self.events = []", "self.events = []\n        self.notes = []").Shop
    concoord.upgrade(shop, new, add_notes)
    concoord_local.restart()
    for migrate in (add_notes, None):  # As the other workers of a rolling deploy do.
        concoord.upgrade(shop, new, migrate)
    for late in (add_event, partial(add_event, text="other")):
        with pytest.raises(concoord.UpgradeRefused, match=r"never run.*force=True"):
            concoord.upgrade(shop, new, late)
    concoord.upgrade(shop, new, add_event, force=True)
    for migrate in (add_notes, add_event):
        concoord.upgrade(shop, new, migrate)
    assert shop.show() == ["migrated"]


def test_a_dry_run_reports_on_a_family_and_changes_nothing(release: Release, concoord_local: LocalEnsemble) -> None:
    shops = release(SHOP).Shop.options(name="shops").keyed()
    orders = [shops[key].order.remote("tea") for key in range(3)]
    new = release(SHOP, "old {", "new {", "self.events = []", "self.events = []\n        self.notes = []").Shop
    with pytest.raises(concoord.UpgradeRefused, match=r"self\.notes"):
        concoord.upgrade(shops, new, dry_run=True)

    def migrate(self: Any) -> None:
        self.notes = concoord.call_later(1, self._charge, "again")

    report = concoord.upgrade(shops, new, migrate, dry_run=True)
    assert re.fullmatch(r"(?s).*from version 1 to 2.*for 3 keys.*3 calls of order, suspended in [^\n]*", str(report))
    concoord_local.advance(60)
    assert (ray.get(orders), shops[0].show()) == (["old tea"] * 3, ["charged", "shipped"])
    assert concoord.inspect("shops").version == 1


TICKETS = """
    import concoord_ray as concoord
    @concoord.replicated(determinism="ignore")
    class Tickets:
        last = 0
        def next(self):
            Tickets.last += 1
            return Tickets.last * 1
"""


@pytest.mark.parametrize("creates_first", [False, True])
def test_a_changed_variable_refuses_the_upgrade_or_starts_anew(release: Release, *, creates_first: bool) -> None:
    tickets = release(TICKETS).Tickets.remote()
    assert [tickets.next() for _ in range(3)] == [1, 2, 3]
    new = release(TICKETS, "* 1", "* 10").Tickets
    others = [new.remote()] if creates_first else []
    with pytest.raises(concoord.UpgradeRefused, match=r"the attribute Tickets\.last.* It is now 3\."):
        concoord.upgrade(tickets, new)
    assert concoord.upgrade(tickets, new, check=False).next() == 10
    del others


def test_a_changed_variable_is_missed_under_another_name_but_may_move_to_self(release: Release) -> None:
    tickets = release(TICKETS).Tickets.remote()
    tickets.next()
    with pytest.raises(concoord.UpgradeRefused):
        concoord.upgrade(tickets, release(TICKETS, "Tickets", "Numbers", name="office").Numbers)
    new = release(TICKETS, "Tickets.last", "self.last", "last = 0", "def __init__(self): self.last = 0").Tickets
    assert concoord.upgrade(tickets, new, lambda self: setattr(self, "last", 1)).next() == 2


def test_a_variable_of_an_unchanged_helper_class_stays_until_that_is_edited(release: Release) -> None:
    source = """
        import concoord_ray as concoord
        class Ids:
            last = 0
            @classmethod
            def next(cls):
                cls.last += 1
                return cls.last
        @concoord.replicated(determinism="ignore")
        class Tickets:
            def next(self): return Ids.next() * 1
    """
    tickets = release(source).Tickets.remote()
    tickets.next()
    concoord.upgrade(tickets, release(source, "* 1", "* 10").Tickets)
    with pytest.raises(concoord.UpgradeRefused, match=r"Ids\.last.* It is now 1\."):
        concoord.upgrade(tickets, release(source, "+= 1", "+= 2").Tickets)
    assert tickets.next() == 20


def test_what_libraries_change_by_themselves_refuses_nothing(release: Release, concoord_local: LocalEnsemble) -> None:
    source = """
        import functools, logging, pathlib, re, tenacity, concoord_ray as concoord
        log, WORD, ROOT = logging.getLogger("shop"), re.compile("a+"), pathlib.PurePath("/a")
        @functools.cache
        def double(n): return 2 * n
        @concoord.replicated
        class Shop:
            @tenacity.retry(stop=tenacity.stop_after_attempt(2))
            def work(self):
                log.debug("%s %s", WORD.match("a"), str(ROOT))
                return double(1) * 1
    """
    shop = release(source).Shop.remote()
    shop.work()
    concoord_local.restart()
    shop.work()
    assert concoord.upgrade(shop, release(source, "* 1", "* 10").Shop).work() == 20


@pytest.mark.parametrize(
    ("head", "factory"),
    [
        ("class Item(pydantic.BaseModel)", "pydantic.Field(default_factory=list)"),
        ("class Item(pydantic.BaseModel)", "[]"),
        ("@attrs.define\nclass Item", "attrs.Factory(list)"),
        ("@attrs.define(slots=False)\nclass Item", "attrs.Factory(list)"),
    ],
)
def test_stored_models_and_those_of_old_workers_get_new_fields(release: Release, head: str, factory: str) -> None:
    source = textwrap.dedent("""
        import attrs, pydantic, concoord_ray as concoord
        HEAD:
            sku: str
        @concoord.replicated
        class Cart:
            def __init__(self): self.items = [Item(sku="tea")]
            def add(self, item): self.items.append(item)
            def show(self): return self.items
            def tag(self): return [(item.tags.append(item.sku), item.count, item.tags)[1:] for item in self.items]
    """).replace("HEAD", head)
    cart = release(source).Cart.remote()
    new = release(source, "sku: str", f"sku: str\n    count: int = 1\n    tags: list = {factory}")
    assert cart.show() == [new.Item(sku="tea")]
    concoord.upgrade(cart, new.Cart)
    old = release(source)
    cart.add(old.Item(sku="jam"))
    assert cart.show() == [old.Item(sku="tea"), old.Item(sku="jam")]
    assert cart.tag() == [(1, ["tea"]), (1, ["jam"])]


@pytest.mark.parametrize(
    "head",
    [
        "class Order(pydantic.BaseModel)",
        "class Order(pydantic.BaseModel, defer_build=True)",
        "@pydantic.dataclasses.dataclass\nclass Order",
    ],
)
def test_a_model_may_name_one_that_is_defined_later(release: Release, concoord_local: LocalEnsemble, head: str) -> None:
    source = textwrap.dedent("""
        import pydantic, typing, concoord_ray as concoord
        HEAD:
            item: "Item | None"
        class Item(pydantic.BaseModel):
            count: int = 1
        @concoord.replicated
        class Cart:
            def add(self, **fields):
                self.order = Order(item=fields)
                return self.order.item.count
    """).replace("HEAD", head)
    cart = release(source).Cart.remote()
    assert cart.add(count="3") == 3
    assert concoord.upgrade(cart, release(source).Cart).concoord_info().version == 1
    concoord_local.restart()
    assert cart.add() == 1
    concoord.upgrade(cart, release(source, "int = 1", "int = 2").Cart)
    assert cart.add() == 2


@pytest.mark.parametrize(
    ("field", "edit"),
    [
        ("count: int", ("count: int", "count: int = 1")),
        ("count: int = pydantic.Field(le=10)", ("10", "20")),
        ("count: str = pydantic.Field(pattern='a+')", ("a+", "b+")),
        ("count: int = pydantic.Field(alias='n')", ("'n'", "'m'")),
        ("count: list = pydantic.Field(default_factory=lambda: [1])", ("[1]", "[2]")),
        ("count: 'Annotated[int, pydantic.AfterValidator(check)]'", ("+ 1", "+ 2")),
        ("_count: int = 1", ("= 1", "= 2")),
        ("a: int; b: int; check = pydantic.field_validator('a')(check)", ("'a'", "'a', 'b'")),
        ("a: int; check = pydantic.field_validator('a')(check)", ("'a'", "'a', mode='before'")),
        ("total = pydantic.computed_field(lambda self: 1, return_type=int)", ("=int", "=int, alias='sum'")),
        ("box: 'Box'", ("size: int = 3", "size: int = 4")),
        ("box: 'Box'", ("'ignore'", "'forbid'")),
    ],
)
def test_an_edited_field_of_a_model_makes_a_new_version(release: Release, field: str, edit: tuple[str, str]) -> None:
    source = textwrap.dedent(f"""
        import dataclasses, pydantic, concoord_ray as concoord
        from typing import Annotated
        def check(count): return count + 1
        @pydantic.dataclasses.dataclass(config=dict(extra='ignore'))
        class Lid:
            size: int = 3
        @dataclasses.dataclass
        class Box:
            lid: 'Lid'
        class Item(pydantic.BaseModel):
            {field}
        @concoord.replicated
        class Cart:
            def add(self, **fields): self.item = Item(**fields)
    """)
    cart = release(source).Cart.remote()
    assert concoord.upgrade(cart, release(source).Cart).concoord_info().version == 1
    assert concoord.upgrade(cart, release(source, *edit).Cart).concoord_info().version == 2


PETS = """
    from __future__ import annotations
    import datetime, uuid, pydantic, concoord_ray as concoord
    from typing import Annotated, Literal

    class Cat(pydantic.BaseModel):
        kind: Literal["cat"] = "cat"
    class Dog(pydantic.BaseModel):
        kind: Literal["dog"] = "dog"
    class Owner(pydantic.BaseModel):
        pet: Cat | Dog = pydantic.Field(Cat(), discriminator="kind")
        others: list[Annotated[Cat | Dog, pydantic.Field(discriminator="kind")]] = []
        name: str = ""

    @concoord.replicated
    class Vet:
        def add(self): self.owner = Owner(pet={"kind": "dog"})
        def get(self, name): return getattr(self.owner, name)
"""


def test_a_model_may_have_a_union_with_a_discriminator(release: Release, concoord_local: LocalEnsemble) -> None:
    vet = release(PETS).Vet.remote()
    vet.add()
    concoord_local.restart()
    assert vet.get("pet").kind == "dog"


@pytest.mark.parametrize(
    "edit",
    [
        ('name: str = ""', "at: datetime.datetime = datetime.datetime.now()"),
        ('name: str = ""', "id: uuid.UUID = uuid.uuid4()"),
        ("class Vet:", "class Vet:\n    cats = pydantic.TypeAdapter(list[Cat])"),
    ],
)
def test_unedited_models_keep_their_version(release: Release, edit: tuple[str, str]) -> None:
    vet = release(PETS, *edit).Vet.remote()
    assert concoord.upgrade(vet, release(PETS, *edit).Vet, migrate=lambda _: 1 / 0).concoord_info().version == 1


def test_the_order_of_choices_in_a_model_does_not_count(release: Release) -> None:
    """``typing`` gives a module the order of an equal annotation, if another module was imported first."""
    edits = "name: str", "name: Name", "class Owner", "Name = Literal['', 'a']\nclass Owner"
    vet = release(PETS, *edits).Vet.remote()
    assert concoord.upgrade(vet, release(PETS, *edits, "'', 'a'", "'a', ''").Vet).concoord_info().version == 1


def test_a_stored_model_gets_a_new_private_attribute(release: Release) -> None:
    vet = release(PETS).Vet.remote()
    vet.add()
    added = "_age: int = 1; _visits: list = pydantic.PrivateAttr(default_factory=list); _later: int; name: str"
    concoord.upgrade(vet, release(PETS, "name: str", added).Vet)
    concoord.upgrade(vet, release(PETS, "name: str", added, "= 1", "= 2").Vet)
    assert (vet.get("_age"), vet.get("_visits")) == (1, [])


def test_a_changed_class_attribute_may_stay_as_the_default_of_the_one_in_self(release: Release) -> None:
    tickets = release(TICKETS).Tickets.remote()
    tickets.next()
    new = release(TICKETS, "Tickets.last", "self.last").Tickets
    with pytest.raises(concoord.UpgradeRefused):
        concoord.upgrade(tickets, new)
    assert concoord.upgrade(tickets, new, lambda self: setattr(self, "last", 1)).next() == 2


def test_the_flags_of_a_decimal_context_refuse_nothing(release: Release) -> None:
    source = SHOP + "        def third(self): return str(MONEY.divide(1, 3))\n    import decimal\n"
    source += "    MONEY = decimal.Context(prec=2)"
    shop = release(source).Shop.remote()
    assert shop.third() == "0.33"
    assert concoord.upgrade(shop, release(source, "prec=2", "prec=3").Shop).third() == "0.333"


DOOR = """
    import asyncio, concoord_ray as concoord
    class Logged:
        def note(self): pass
    @concoord.replicated
    class Door(Logged):
        @property
        def is_open(self): return False
        def _close(self): pass
        async def enter(self):
            asyncio.get_running_loop().call_later(5, self._close)
            while not self.is_open:
                await asyncio.sleep(1)
            super().note()
            if hasattr(super(), "close"): super().close()
"""


@pytest.mark.parametrize(
    ("edits", "reason"),
    [
        (("@property", "", "self.is_open", "self.is_open()"), "self.is_open has become a method.*its caller cancel"),
        (("note", "record"), r"super\(\)\.note is gone"),
        (("_close", "_shut"), "A pending timer .* '_close' is gone"),
    ],
)
def test_properties_bases_and_the_timers_of_asyncio_are_checked_too(
    release: Release, edits: tuple[str, ...], reason: str
) -> None:
    door = release(DOOR).Door.remote()
    door.enter.remote()
    with pytest.raises(concoord.UpgradeRefused, match=reason):
        concoord.upgrade(door, release(DOOR, *edits).Door)


def test_the_workers_of_a_release_may_pass_its_migrate_function_after_a_rollback(release: Release) -> None:
    shop = release(SHOP).Shop.remote()
    second, third = (release(SHOP, "shipped", word).Shop for word in ("sent", "posted"))
    concoord.upgrade(shop, second, add_event)
    concoord.upgrade(shop, third)
    assert concoord.upgrade(shop, third, add_event, dry_run=True).n_migrated == 0
    concoord.upgrade(shop, second, force=True)
    assert concoord.upgrade(shop, second, add_event).show() == ["migrated"]


@goes_on_with_older_code
def test_stored_values_follow_their_class_to_another_module(release: Release, concoord_local: LocalEnsemble) -> None:
    source = SHOP.replace('append("shipped")', "append((parcel, state))").replace(
        'append("charged")', "append(State.PAID)"
    )
    source += "        def is_done(self): return self.events == [State.PAID, (Parcel('tea'), State.SHIPPED)]"
    shop = release(source).Shop.remote()
    shop.order.remote("tea")
    concoord.upgrade(shop, release(source, name="store").Shop)
    concoord_local.restart()
    concoord_local.advance(60)
    assert shop.is_done()


def test_an_async_migrate_function_is_refused_since_it_would_never_run(release: Release) -> None:
    async def migrate(self: Any) -> None:
        self.events.clear()

    with pytest.raises(concoord.ConfigurationError, match="cannot be async"):
        concoord.upgrade(release(SHOP).Shop.remote(), release(SHOP, "shipped", "sent").Shop, migrate)


def test_the_advice_for_a_migrate_function_that_seems_not_deterministic_works(release: Release) -> None:
    source = SHOP + "        def _prepare(self): pass\n    def migrate(self): self._prepare()\n    import socket"
    shop = release(source).Shop.remote()
    line = "self.events or socket.gethostname()"
    edits = "@concoord.replicated", '@concoord.replicated(determinism="ignore")', "= []", "= [1]"
    new = release(source, *edits, "self._prepare()", line)
    with pytest.raises(concoord.NotDeterministic, match="move it to a method that migrate calls"):
        concoord.upgrade(shop, new.Shop, new.migrate)
    new = release(source, *edits, "pass", line)
    assert concoord.upgrade(shop, new.Shop, new.migrate).concoord_info().version == 2


def test_a_slot_is_renamed_as_the_error_advises(release: Release) -> None:
    source = SHOP.replace("class Shop:", "class Shop:\n        __slots__ = ('events',)")
    source += "    def migrate(self): self.notes = self.events; del self.events"
    shop = release(source).Shop.remote()
    renamed = release(source, "events", "notes").Shop
    with pytest.raises(concoord.UpgradeRefused, match="keep an old slot"):
        concoord.upgrade(shop, renamed)
    between = release(source, "events", "notes", "'notes',", "'notes', 'events'").Shop
    concoord.upgrade(shop, between, release(source).migrate)
    assert concoord.upgrade(shop, renamed).show() == []


def test_a_mixin_may_ask_super_for_a_method_that_no_base_has(release: Release) -> None:
    door = release(DOOR).Door.remote()
    door.enter.remote()
    assert concoord.upgrade(door, release(DOOR, "return False", "return True").Door).concoord_info().version == 2


STOCK = """
    import concoord_ray as concoord
    from dataclasses import dataclass
    from typing import Optional

    @dataclass
    class Item:
        sku: str
        def price(self):
            return 1
        def export(self):
            open(self.sku, "w").close()  # Only callers run this.

    @concoord.replicated
    class Stock:
        def __init__(self):
            self.items = []
        def add(self, item: Item):
            self.items.append(item)
            return [each.price() for each in self.items]
"""


@pytest.mark.parametrize("annotation", ["Item", "Item | None", "Optional[Item]", "dict[str, list[Item]]"])
def test_a_class_that_only_an_annotation_names_is_upgraded_too(
    load: Load, concoord_local: LocalEnsemble, annotation: str
) -> None:
    source = STOCK.replace("item: Item", f"item: {annotation}")
    old = load(source, evaluates_annotations=True)
    stock = old.Stock.remote()
    assert stock.add(old.Item("tea")) == [1]
    edited = source.replace("sku: str", "sku: str\n        count: int = 1").replace("return 1", "return 2 * self.count")
    new = load(edited, evaluates_annotations=True)
    assert new.Stock.remote().add(new.Item("jam", 3)) == [6]
    concoord.upgrade(stock, new.Stock)
    concoord_local.restart()
    assert stock.add(new.Item("jam", 3)) == [2, 6]


def test_the_error_for_a_blocking_call_of_a_handle_in_a_global_says_what_to_do(release: Release) -> None:
    module = release("""
        import concoord_ray as concoord

        visits = concoord.Counter.remote()

        @concoord.replicated
        class Shop:
            def enter(self):
                return visits.increment()
    """)
    with pytest.raises(TypeError, match=r"await .*increment\.remote"):
        module.Shop.remote().enter()
    with pytest.raises(TypeError, match="migrate cannot call another object"):
        concoord.upgrade(concoord.Map.remote(), concoord.Map, lambda _: module.visits.increment.remote(), force=True)


# Refactors.

BUDGET = """
    import asyncio, attrs, pydantic, typing, concoord_ray as concoord
    from dataclasses import dataclass, field

    @dataclass
    class Account:
        n_words: int

    @concoord.replicated
    class Budget:
        def __init__(self):
            self.n_words = 0
            self.accounts = {}
        def spend(self, n):
            self.n_words += n
            self.last = n
            self.accounts["ann"] = Account(n_words=n)
        async def spend_later(self, account: Account):
            await asyncio.sleep(60)
            self.accounts["ann"] = account
        def remind(self, account):
            concoord.call_later(60, self._ignore, account)
        def _ignore(self, account): pass
        def show(self):
            return self.n_words, self.accounts["ann"].n_words
"""
NEW_FIELD = "n_words: int", "n_words: int\n    region: str"
KINDS_OF_ACCOUNT = [
    "@dataclass\nclass Account",
    "@dataclass(eq=False)\nclass Account",
    "@attrs.define(slots=False)\nclass Account",
    "class Account(pydantic.BaseModel)",
]


def in_manual(text: str) -> str:
    """Return the block of code that has this text, from the page on changing code."""
    page = (Path(__file__).parents[3] / "docs/changing-code.md").read_text()
    (block,) = (block for block in re.findall(r"(?s)```py\n(.*?)```", page) if text in block)
    return str(block)


@pytest.mark.parametrize("edits", [(), ("class Budget:", "class Budget:\n    spent = 0")])
def test_the_refusal_of_a_renamed_attribute_has_both_names_and_no_code(
    release: Release, edits: tuple[str, ...]
) -> None:
    budget = release(BUDGET).Budget.remote()
    budget.spend(900)
    with pytest.raises(concoord.UpgradeRefused, match=r"assigns self.spent, .* no longer assigns self.n_words\. ") as e:
        concoord.upgrade(budget, release(BUDGET, "self.n_words", "self.spent", *edits).Budget)
    assert "= 0" not in str(e.value)
    assert budget.show() == (900, 900)


@pytest.mark.parametrize("default", ["", " = 0"])
@pytest.mark.parametrize("kind", KINDS_OF_ACCOUNT)
def test_a_renamed_field_is_refused_until_migrate_moves_its_value(release: Release, kind: str, default: str) -> None:
    edits = KINDS_OF_ACCOUNT[0], kind, ": int", f": int{default}"
    budgets = release(BUDGET, *edits).Budget.options(name="budgets").keyed()
    for n in (0, 900):
        budgets[n].spend(n)
    new = release(BUDGET, *edits, "n_words", "spent").Budget
    with pytest.raises(concoord.UpgradeRefused, match=r"A stored Account lacks spent, .* no longer has n_words"):
        concoord.upgrade(budgets, new)
    concoord.upgrade(budgets, new, release(in_manual("def rename_n_words"), name="steps").rename_n_words)
    assert [budgets[n].show() for n in (0, 900)] == [(0, 0), (900, 900)]


@pytest.mark.parametrize(
    "kind", [*KINDS_OF_ACCOUNT, "@dataclass(slots=True, frozen=True)\nclass Account", "@attrs.define\nclass Account"]
)
def test_an_added_field_needs_a_default(release: Release, concoord_local: LocalEnsemble, kind: str) -> None:
    edits = KINDS_OF_ACCOUNT[0], kind
    budget = release(BUDGET, *edits).Budget.remote()
    budget.spend(900)
    concoord_local.restart()
    with pytest.raises(concoord.UpgradeRefused, match=r"A stored Account lacks region, .* default"):
        concoord.upgrade(budget, release(BUDGET, *edits, *NEW_FIELD).Budget)
    new = release(BUDGET, *edits, *NEW_FIELD, ": str", ": str = 'eu'", "].n_words", "].region").Budget
    assert concoord.upgrade(budget, new).show() == (900, "eu")


METER = """
    import concoord_ray as concoord
    from dataclasses import dataclass

    class Stats:
        def __init__(self):
            self.n = 900

    @concoord.replicated
    class Meter:
        def __init__(self):
            self.stats = {"ann": [Stats()]}
        def show(self, name):
            return getattr(self.stats["ann"][0], name)
"""
NEW_PEAK = "self.n = 900", "self.n = 900; self.peak = 0"


@pytest.mark.parametrize(
    "kind",
    [
        (),
        ("class Stats:", "class Stats:\n    __slots__ = 'n', 'peak'"),
        ("class Stats:", "class Base:", "@concoord", "class Stats(Base): pass\n@concoord"),
        ("class Stats:\n    def __init__", "@dataclass\nclass Stats:\n    def __post_init__"),
    ],
)
def test_a_new_attribute_of_a_helper_is_refused_until_migrate_sets_it(
    release: Release, concoord_local: LocalEnsemble, kind: tuple[str, ...]
) -> None:
    meter = release(METER, *kind).Meter.remote()
    new = release(METER, *kind, *NEW_PEAK).Meter
    for _ in range(2):
        with pytest.raises(concoord.UpgradeRefused, match=r"A stored Stats lacks peak, which its new __init__ assigns"):
            concoord.upgrade(meter, new)
        concoord_local.restart()
    assert concoord.upgrade(meter, new, lambda self: setattr(self.stats["ann"][0], "peak", 1)).show("peak") == 1


def test_a_helper_in_a_map_needs_its_new_attribute_too(release: Release) -> None:
    stats = concoord.Map.remote({"ann": release(METER).Stats()})
    with pytest.raises(concoord.UpgradeRefused, match="A stored Stats lacks peak,"):
        concoord.upgrade(stats, concoord.Map, classes=[release(METER, *NEW_PEAK).Stats])


def test_a_default_in_a_helpers_class_serves_an_added_attribute_but_not_a_renamed_one(release: Release) -> None:
    default = "class Stats:", "class Stats:\n    peak = 5"
    meter = release(METER).Meter.remote()
    with pytest.raises(concoord.UpgradeRefused, match=r"lacks peak, .* no longer has n\."):
        concoord.upgrade(meter, release(METER, *default, "self.n", "self.peak").Meter)
    assert concoord.upgrade(meter, release(METER, *default, *NEW_PEAK).Meter).show("peak") == 5


def test_an_attribute_that_a_helper_has_always_left_out_of_its_pickle_is_not_missed(release: Release) -> None:
    edits = *NEW_PEAK, "class Stats:", "class Stats:\n    def __getstate__(self): return {'n': self.n}"
    meter = release(METER, *edits).Meter.remote()
    assert concoord.upgrade(meter, release(METER, *edits, "900", "0").Meter).show("n") == 900


def test_a_field_in_a_slot_is_renamed_in_two_upgrades(release: Release) -> None:
    def move(self: Any) -> None:
        for account in self.accounts.values():
            account.spent = account.n_words
            del account.n_words

    edits = "@dataclass", "@dataclass(slots=True)"
    budget = release(BUDGET, *edits).Budget.remote()
    budget.spend(900)
    renamed = release(BUDGET, *edits, "n_words", "spent", "self.spent", "self.n_words").Budget
    with pytest.raises(concoord.UpgradeRefused, match=r"'n_words'.* Nothing has changed.*keep an old slot"):
        concoord.upgrade(budget, renamed)
    concoord.upgrade(budget, release(BUDGET, *edits, ": int", ": int\n    spent: int").Budget, move)
    assert concoord.upgrade(budget, renamed).show() == (900, 900)


def test_a_frozen_key_gets_a_new_field_by_being_replaced(release: Release) -> None:
    def replace_keys(self: Any) -> None:
        self.accounts = {type(key)(n_words=key.n_words, region="eu"): name for key, name in self.accounts.items()}

    frozen = KINDS_OF_ACCOUNT[0], "class Account(pydantic.BaseModel, frozen=True)"
    edits = *frozen, '["ann"] = Account(n_words=n)', '[Account(n_words=n)] = "ann"'
    budget = release(BUDGET, *edits).Budget.remote()
    budget.spend(900)
    new = release(BUDGET, *edits, *NEW_FIELD, '["ann"].n_words', '[Account(n_words=900, region="eu")]').Budget
    with pytest.raises(concoord.UpgradeRefused, match=r"replace each such value.*changed in place"):
        concoord.upgrade(budget, new)
    assert concoord.upgrade(budget, new, replace_keys).show() == (900, "ann")


@pytest.mark.parametrize("kind", KINDS_OF_ACCOUNT[:2])
def test_only_the_fields_that_this_upgrade_adds_to_the_constructor_are_missed(release: Release, kind: str) -> None:
    edits = KINDS_OF_ACCOUNT[0], kind
    budget = release(BUDGET, *edits).Budget.remote()
    budget.spend(900)
    concoord.upgrade(budget, release(BUDGET, *edits, *NEW_FIELD).Budget, check=False)
    new = release(BUDGET, *edits, *NEW_FIELD, ": str", ": str\n    cached: int = field(init=False)").Budget
    assert concoord.upgrade(budget, new).concoord_info().version == 3


@pytest.mark.parametrize("method", ["spend_later", "remind"])
def test_a_value_that_only_a_call_or_a_timer_has_needs_its_fields_too(
    release: Release, concoord_local: LocalEnsemble, method: str
) -> None:
    old = release(BUDGET)
    budget = old.Budget.remote()
    getattr(budget, method).remote(old.Account(900))
    new = release(BUDGET, *NEW_FIELD).Budget
    with pytest.raises(concoord.UpgradeRefused, match=r"lacks region.*let that end first"):
        concoord.upgrade(budget, new, lambda self: self.accounts.clear())
    concoord_local.advance(60)
    concoord.upgrade(budget, new, lambda self: self.accounts.clear())


@pytest.mark.parametrize("kind", ["class Account(typing.NamedTuple)", "@dataclass(frozen=True)\nclass Account"])
def test_a_new_field_of_a_named_tuple_or_a_key_is_refused_without_a_default(release: Release, kind: str) -> None:
    edits = KINDS_OF_ACCOUNT[0], kind, "self.last = n", "self.last = {Account(n)}"
    old = release(BUDGET, *edits)
    budget = old.Budget.remote()
    budget.spend(900)
    accounts = concoord.Map.remote({"ann": {old.Account(900)}})
    new = release(BUDGET, *edits, *NEW_FIELD)
    for target, cls in ((budget, new.Budget), (accounts, concoord.Map)):
        with pytest.raises(concoord.UpgradeRefused, match=r"A stored Account lacks region, .* constant default"):
            concoord.upgrade(target, cls, classes=[new.Account])
    with pytest.raises(concoord.UpgradeRefused, match="would be mixed up"):
        concoord.upgrade(budget, release(BUDGET, *edits, "n_words", "spent").Budget)
    mended = release(BUDGET, *edits, *NEW_FIELD, ": str", ": str = 'eu'", "].n_words", "].region").Budget
    assert concoord.upgrade(budget, mended).show() == (900, "eu")


@pytest.mark.parametrize("kind", KINDS_OF_ACCOUNT)
def test_a_field_that_is_renamed_while_its_class_moves_is_missed_too(release: Release, kind: str) -> None:
    edits = KINDS_OF_ACCOUNT[0], kind
    budget = release(BUDGET, *edits).Budget.remote()
    budget.spend(900)
    moved = release(BUDGET, *edits, "n_words", "spent", "self.spent", "self.n_words", name="billing")
    with pytest.raises(concoord.UpgradeRefused, match=r"A stored Account lacks spent\b.* In a migrate function"):
        concoord.upgrade(budget, moved.Budget)
    account = moved.Account

    def convert(self: Any) -> None:
        self.accounts = {name: account(spent=old.n_words) for name, old in self.accounts.items()}

    assert concoord.upgrade(budget, moved.Budget, convert).show() == (900, 900)


def test_a_value_of_a_moved_class_is_not_mended_by_renaming_its_field_in_place(release: Release) -> None:
    budget = release(BUDGET).Budget.remote()
    budget.spend(900)
    moved = release(BUDGET, "n_words", "spent", name="billing")
    with pytest.raises(concoord.UpgradeRefused, match="replace each such value"):
        concoord.upgrade(budget, moved.Budget, release(in_manual("def rename_n_words"), name="steps").rename_n_words)
    assert budget.show() == (900, 900)


def test_a_value_in_a_map_is_checked(release: Release) -> None:
    accounts = concoord.Map.remote({"ann": release(BUDGET).Account(900)})
    new = release(BUDGET, *NEW_FIELD).Account
    for classes in ([], [new]):
        with pytest.raises(concoord.UpgradeRefused, match="A stored Account lacks region"):
            concoord.upgrade(accounts, concoord.Map, classes=classes)


def test_migrate_need_not_reach_the_past_values_that_a_map_keeps_for_watchers(release: Release) -> None:
    old = release(BUDGET).Account
    accounts = concoord.Map.remote({"ann": old(1)})
    accounts.changes(accounts.version(), timeout=0)  # From now on it keeps its changes.
    for n_words in (2, 900):
        accounts.set("ann", old(n_words))

    def add_region(accounts: Any) -> None:
        for account in accounts.values():
            account.region = "eu"

    new = release(BUDGET, *NEW_FIELD).Account
    assert concoord.upgrade(accounts, concoord.Map, add_region, classes=[new]).get("ann") == new(900, "eu")


@pytest.mark.filterwarnings("ignore::concoord_ray.EditedClassWarning")
@pytest.mark.parametrize("follows", ["the error", "the manual"])
@pytest.mark.parametrize(("module", "name"), [("billing", "Budget"), ("shop", "Register")])
def test_a_class_moves_or_is_renamed_in_a_rolling_deploy(
    release: Release, module: str, name: str, follows: str
) -> None:
    old = release(BUDGET).Budget
    old.options(name="till").remote().spend(900)
    new = getattr(release(BUDGET, "Budget", name, name=module), name)
    with pytest.raises(concoord.ObjectExists) as refusal:
        new.options(name="till", get_if_exists=True).remote()
    (advised,) = re.findall(r"concoord\.upgrade\(.*?\)", str(refusal.value))
    lines = advised if follows == "the error" else in_manual("suppress")
    exec(f"import contextlib\n{lines}", {"concoord": concoord, "RELEASE": 2, "Budget": new, "Register": new})
    for cls, number in (new, 2), (old, 1):
        cls.options(name="till", get_if_exists=True).remote()
        till = concoord.upgrade("till", cls, release=number)
        assert (till.show(), till.concoord_info().version) == ((900, 900), 2)


def test_the_advice_for_an_edited_class_spares_a_namesake_in_the_default_ensemble(release: Release) -> None:
    old = release(BUDGET).Budget
    for ensemble in (None, "other"):
        old.options(name="till", ensemble=ensemble).remote().spend(900)
    new = release(BUDGET, "return self.n_words", "return -self.n_words").Budget
    till = new.options(name="till", ensemble="other", get_if_exists=True).remote()
    with pytest.raises(concoord.ObjectExists) as caught:
        till.show()
    (advised,) = re.findall(r"concoord\.upgrade\(.*?\)", str(caught.value))
    exec(advised, {"concoord": concoord, "Budget": new})
    assert (till.show(), concoord.get("till").show()) == ((-900, 900), (900, 900))


def test_the_advice_to_go_back_says_that_migrate_runs_again(release: Release) -> None:
    shop = release(SHOP).Shop.remote()
    second = release(SHOP, "shipped", "sent").Shop
    concoord.upgrade(shop, second, add_event)
    concoord.upgrade(shop, release(SHOP, "shipped", "posted").Shop)
    with pytest.raises(concoord.UpgradeRefused, match=r"force=True.* runs migrate again"):
        concoord.upgrade(shop, second, add_event)
    assert concoord.upgrade(shop, second, add_event, force=True).show() == ["migrated"] * 2
