"""Edit a class at random while its calls are suspended, and upgrade it again and again, with restarts between.

The model is plain Python on asyncio's own loop: each release is a module of its own, and an upgrade swaps the classes
of the object and of its values, and runs ``migrate``. Each upgrade is either refused and changes nothing, or gives the
model's results. A refusal must be needed: the model then fails if it takes that upgrade all the same.
"""

from __future__ import annotations

import asyncio
import copy
import random
import re
import textwrap
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from msgspec.structs import replace

from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import DescribeObject, Outcome
from concoord_ray.protocol.reports import decode_report
from concoord_ray.runtime.constructor_attributes import constructed_attributes
from tests.executor.state_machine.log import calling, error, result, upgrading
from tests.runtime.coroutines.restored import RebornLog
from tests.runtime.pickling.releases import Load

MODULE = "generated_shop"
TEMPLATE = """
import asyncio
from dataclasses import dataclass, field

RATE = {rate}
MISSING = object()

@dataclass
class Order:
    number: int
    notes: list = field(default_factory=list)
{fields}

def {helper}({parameters}, default=MISSING):
    return inner(number) * RATE, default is MISSING

def inner(number):
    return number + {addend}

class Shop:
    def __init__(self):
        self.events, self.gates, self.missing = [], [], MISSING
{attributes}
        self.task = asyncio.create_task(self._sweep())

    async def _gate(self):
        self.gates.append(asyncio.get_running_loop().create_future())
        return await self.gates[-1]

    def open(self, index):
        self.gates.pop(index % len(self.gates)).set_result(index)

    def {method}(self, order):
        return "{word}", [{reads}], [{field_reads}], self.missing is MISSING

    async def _sweep(self):
        while True:
            await self._gate()
            self.events.append(("swept", "{sweep_word}"))

    async def order(self, number):
        order = Order(number)
{steps}
        return order.notes

    def show(self):
        return self.events, self.{method}(Order(0))
"""


@dataclass
class Release:
    """The parts of the module that edits change."""

    rate: int = 1
    addend: int = 0
    helper: str = "fee"
    n_parameters: int = 1
    method: str = "_describe"
    word: str = "first"
    sweep_word: str = "first"
    fields: list[str] = field(default_factory=list)
    attributes: list[str] = field(default_factory=list)
    steps: list[str] = field(default_factory=lambda: ["helper", "await", "method", "await in helper", "line 0"])

    def source(self) -> str:
        extra = ", 0" * (self.n_parameters - 1)
        lines = {
            "await": "order.notes.append(await self._gate())",
            "helper": f"order.notes.append({self.helper}(number{extra}))",
            "await in helper": f"order.notes.append({self.helper}(await self._gate(){extra}))",
            "method": f"order.notes.append(self.{self.method}(order))",
        }
        steps = [lines.get(step, f"self.events.append(({step!r}, number, RATE))") for step in self.steps]
        return TEMPLATE.format_map(
            vars(self)
            | {
                "parameters": ", ".join(["number", *(f"extra{n}" for n in range(1, self.n_parameters))]),
                "fields": "\n".join(f"    {name}: str = {name!r}" for name in self.fields),
                "field_reads": ", ".join(f"order.{name}" for name in self.fields),
                "attributes": "\n".join(f"        self.{name} = [{name!r}]" for name in self.attributes),
                "reads": ", ".join(f"self.{name}" for name in self.attributes),
                "steps": textwrap.indent("\n".join(steps), " " * 8),
            }
        )

    def edited(self, draw: random.Random, number: int) -> Release:
        """Return a release with a few edits. ``number`` is new, and makes the new names."""
        new = copy.deepcopy(self)
        place = draw.randrange(len(new.steps) + 1)
        edits: list[Callable[[], object]] = [
            lambda: new.steps.insert(place, f"line {number}"),
            lambda: new.steps.insert(place, draw.choice(["await", "await in helper", "helper", "method"])),
            lambda: new.steps.pop(place - 1) if len(new.steps) > 1 else None,
            lambda: setattr(new, "helper", f"fee{number}"),
            lambda: setattr(new, "n_parameters", new.n_parameters + 1),
            lambda: setattr(new, "addend", number),
            lambda: setattr(new, "rate", number + 1),
            lambda: setattr(new, "method", f"_describe{number}"),
            lambda: setattr(new, "sweep_word", f"word {number}"),
            lambda: new.fields.append(f"field{number}"),
            lambda: new.attributes.append(f"attribute{number}"),
        ]
        for edit in draw.sample(edits, draw.randint(1, 3)):
            edit()
        new.word = f"word {number}"  # So that no release is a version that the object has had.
        return new


class Model:
    """The object in plain Python."""

    def __init__(self, module: ModuleType) -> None:
        self.loop = asyncio.new_event_loop()
        self.calls: dict[int, asyncio.Task[Any]] = {}
        self.shop: Any = self.run(module.Shop)

    def run(self, function: Callable[..., Any], *args: Any) -> Any:
        """Call a function on the loop, and let all tasks run until they wait."""

        async def settled() -> Any:
            outcome = function(*args)
            for _ in range(4):
                await asyncio.sleep(0)
            return [outcome]

        return self.loop.run_until_complete(settled())[0]

    def order(self, number: int) -> None:
        self.calls[number] = self.run(asyncio.create_task, self.shop.order(number))

    def upgrade(self, module: ModuleType, migrate: Any) -> None:
        self.shop.missing = module.MISSING
        self.shop.__class__ = module.Shop
        for task in self.calls.values():
            frame: Any = task.get_coro().cr_frame
            if frame is not None:
                frame.f_locals["order"].__class__ = module.Order
        if migrate is not None:
            self.run(migrate, self.shop)

    def results(self) -> dict[int, Any]:
        return {number: task.result() for number, task in self.calls.items() if task.done()}

    def finish(self) -> None:
        """Let all calls end, and use the object once more. Raises what any of that raises."""
        while not all(task.done() for task in self.calls.values()):
            self.run(self.shop.open, 0)
        self.results()
        self.shop.show()

    def close(self) -> None:
        for task in self.calls.values():
            if task.done():
                task.exception()
        self.run(lambda: [task.cancel() for task in asyncio.all_tasks() - {asyncio.current_task()}])
        self.loop.close()


RESTART_SWEEP = """
def restart_sweep(self):
    self.task.cancel()
    self.gates[:] = [gate for gate in self.gates if not gate.cancelled()]
    self.task = asyncio.create_task(self._sweep())
"""


class Story:
    """One object through its releases, in a log and in the model."""

    def __init__(self, seed: int, load: Load, folder: Path) -> None:
        self.draw = random.Random(seed)
        self.load = load
        self.folder = folder
        self.n_modules = 0
        self.release = Release()
        self.first = self.module_of(self.release)
        self.log = RebornLog()
        self.client = self.log.open()
        self.shop = self.client.create(self.first.Shop)
        self.model = Model(self.first)
        #: All that was done to the model, so that another can be brought to the same state.
        self.history: list[Callable[[Model], object]] = []
        self.numbers: dict[int, int] = {}
        self.results: dict[int, Any] = {}

    def module_of(self, release: Release, more: str = "") -> ModuleType:
        self.n_modules += 1
        (folder := self.folder / str(self.n_modules)).mkdir()
        (folder / f"{MODULE}.py").write_text(source := release.source() + RESTART_SWEEP + more)
        return self.load(source, MODULE, str(folder))

    def in_model(self, action: Callable[[Model], object]) -> None:
        self.history.append(action)
        action(self.model)

    def note(self, replies: list[Reply]) -> None:
        self.results |= {self.numbers[reply.seq]: result(reply) for reply in replies if reply.seq in self.numbers}
        assert self.results == self.model.results()

    def order(self) -> None:
        number = len(self.numbers)
        self.numbers[self.client.seq + 1] = number
        self.in_model(lambda model: model.order(number))
        self.note(self.client.send(calling(self.shop, "order", number)))

    def open(self, index: int) -> None:
        self.in_model(lambda model: model.run(model.shop.open, index))
        self.note(self.client.send(calling(self.shop, "open", index)))

    def send_upgrade(self, module: ModuleType, migrate: Any, *, is_dry_run: bool = False) -> str:
        """Return the text of the refusal, or "" if there is none."""
        command = upgrading(self.shop, module.Shop, migrate)
        command = replace(command, constructed=constructed_attributes(module.Shop), is_dry_run=is_dry_run)
        (reply,) = self.client.send(command)
        return str(error(reply)) if reply.outcome == Outcome.RAISED else ""

    def upgrade(self) -> None:
        release = self.release.edited(self.draw, self.n_modules)
        module = self.module_of(release)
        migrate = module.restart_sweep if self.draw.random() < 0.3 else None
        in_trial = self.send_upgrade(module, migrate, is_dry_run=True)
        self.compare()
        refusal = self.send_upgrade(module, migrate)
        assert refusal == in_trial
        if refusal:
            self.check_that_it_breaks(module, migrate)
            self.compare()
            if "is gone" in refusal:
                return
            # The refusal has to name all that is missing, since ``migrate`` sets nothing else.
            missing = sorted(set(re.findall(r"self\.(attribute\d+)", refusal)))
            assert missing, refusal
            assignments = "".join(f"    self.{name} = [{name!r}]\n" for name in missing)
            module = self.module_of(release, f"def migrate(self):\n{assignments}")
            migrate = module.migrate
            assert not self.send_upgrade(module, migrate)
        self.release = release
        self.in_model(lambda model: model.upgrade(module, migrate))
        self.compare()

    def check_that_it_breaks(self, module: ModuleType, migrate: Any) -> None:
        other = Model(self.first)
        for action in self.history:
            action(other)
        other.upgrade(module, migrate)
        with pytest.raises(AttributeError):
            other.finish()
        other.close()

    def older(self) -> Any:
        return decode_report(result(self.log.look(DescribeObject("", 100, self.shop)))).older

    def compare(self) -> None:
        assert self.client.call(self.shop, "show") == self.model.shop.show()

    def tell(self, n_upgrades: int) -> None:
        for _ in range(n_upgrades):
            for _ in range(self.draw.randint(1, 2)):
                self.order()
            for _ in range(self.draw.randint(0, 3)):
                self.open(self.draw.randrange(100))
            self.upgrade()
        while len(self.results) < len(self.numbers):
            self.open(0)
        self.compare()
        assert not any(tasks.is_call for tasks in self.older())


@pytest.fixture
def story(request: pytest.FixtureRequest, load: Load, tmp_path: Path) -> Iterator[Story]:
    story = Story(request.param, load, tmp_path)
    yield story
    story.model.close()


#: The story of seed 26 needs a ``migrate`` for a new attribute.
SEEDS_FOR_EACH_CHANGE = (18, 19, 20, 26)


@pytest.mark.parametrize(
    "story",
    [pytest.param(seed, marks=[pytest.mark.weekly] * (seed not in SEEDS_FOR_EACH_CHANGE)) for seed in range(18, 120)],
    indirect=True,
)
def test_each_upgrade_is_refused_or_does_what_plain_python_does(story: Story) -> None:
    story.tell(n_upgrades=5)
