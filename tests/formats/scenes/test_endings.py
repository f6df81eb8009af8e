"""The second half of each scene, from the snapshot of each release."""

from __future__ import annotations

import ast
import asyncio
import inspect
import sys
import zipfile
from collections.abc import Iterator
from fractions import Fraction
from typing import Any

import pytest

import concoord_ray as concoord
from concoord_ray.protocol.snapshots import STATE_FORMAT
from concoord_ray.protocol.tags import tagged
from concoord_ray.runtime.coroutines import compiler, syntax
from concoord_ray.testing import LocalEnsemble
from tests.formats.scenes.beginnings import SCENES, count_done, run_map
from tests.formats.scenes.constructs import FUNCTIONS, Run
from tests.formats.scenes.stage import FOLDER, replica, stage
from tests.formats.test_saved_names import RECORDED, changes
from tests.integration.waiting import until

PYTHON = f"python3{sys.version_info.minor}"
PRESENT = f"scenes{STATE_FORMAT}-{PYTHON}.zip"
CONTINUED: set[str] = set()
get: Any = concoord.get


def continuing(*scenes: str) -> pytest.MarkDecorator:
    """Give a test a ``loaded`` ensemble for each snapshot of these scenes that this Python has taken."""
    CONTINUED.update(scenes)
    cases = {(PRESENT, scene) for scene in scenes if scene in SCENES}
    for path in FOLDER.glob(f"scenes*-{PYTHON}.zip"):
        with zipfile.ZipFile(path) as golden:
            cases |= {(path.name, scene) for scene in scenes if scene in golden.namelist()}
    return pytest.mark.parametrize("loaded", sorted(cases), ids="-".join, indirect=True)


@pytest.fixture
def loaded(request: pytest.FixtureRequest) -> Iterator[LocalEnsemble]:
    file, scene = request.param
    if scene == "tensors":
        pytest.importorskip("torch")
    folder = FOLDER
    if not (folder / file).exists() or not zipfile.Path(folder / file, scene).exists():
        folder = request.getfixturevalue("scenes_just_written")
    with zipfile.ZipFile(folder / file) as golden, stage(golden.read(scene)) as ensemble:
        ensemble.restart()  # What was loaded can be saved again.
        yield ensemble
        ensemble.restart()


def test_every_scene_has_an_ending() -> None:
    assert set(SCENES) <= CONTINUED


@continuing("constructs")
def test_a_task_goes_on_from_each_await_as_in_plain_python(loaded: LocalEnsemble) -> None:
    for subject in (each for each in RECORDED if each.startswith(Run.__module__)):
        assert list(changes(subject, RECORDED[subject])) == [], "with other numbers, the tasks might never end"
    constructs = get("Constructs")
    assert constructs.count_ended() == 0
    constructs.open()
    loaded.advance(1)
    functions = {function.__name__: function for function in FUNCTIONS}
    for name, notes in constructs.notes().items():
        plain = asyncio.run(Run().of(functions[name]))
        assert notes == [plain.notes] * plain.n_stops, name


def test_the_scene_has_an_await_in_each_construct_that_the_compiler_knows() -> None:
    nodes = [node for function in FUNCTIONS for node in ast.walk(ast.parse(inspect.getsource(function)))]
    with_await = {type(node) for node in nodes if syntax.awaits(node)}
    kinds = ast.stmt.__subclasses__()
    statements = {kind for kind in kinds if hasattr(compiler._Statements, f"_compile_{kind.__name__.lower()}")}
    assert ast.While in statements
    assert {*statements, *compiler._EAGER, *syntax.COMPREHENSIONS} <= with_await


@continuing("timers")
def test_timers_and_periodic_tasks_go_on(loaded: LocalEnsemble) -> None:
    loaded.advance(30)
    assert get("Clockwork").count() == {"ticks": 5, "sleeps": 5, "once": 1, "spun": 1}


@continuing("calls_between_objects")
def test_calls_between_objects_end_or_time_out(loaded: LocalEnsemble) -> None:
    caller = get("Caller")
    loaded.advance(29)
    assert caller.outcomes() == {"leaver": None}
    get("Event").set()
    with get("Condition"):
        get("Condition").notify()
    loaded.advance(2)
    results = {"timed_out": 1, "holder": 2, "waiter": 3, "notified": True, "worker": "job"}
    assert caller.outcomes() == {"leaver": None, "acquirer": None, **results}
    assert (get("Lock").locked(), get("Semaphore").value(), replica().n_parked) == (False, 2, 0)


@continuing("calls_of_ray")
def test_calls_of_ray_end(loaded: LocalEnsemble) -> None:
    foreman = get("Foreman")
    until(lambda: len(foreman.outcomes()) == 2)
    assert foreman.outcomes() == {"task": (4, "second"), "name": "Foreman"}
    assert foreman.end() == [(1, "first"), (16, "second"), (9, "second"), True]
    assert "Squarer" in repr(foreman.hire.options(idempotency_key="kept")())


@continuing("calls_of_a_former_job")
def test_calls_of_a_former_job_end(loaded: LocalEnsemble) -> None:
    until(get("Mover").outcomes)
    assert get("Mover").outcomes() == {"task": (4, "second")}


@continuing("maps")
@pytest.mark.parametrize("ends_alone", [False, True])
def test_a_durable_map_keeps_its_results_and_computes_the_rest(
    loaded: LocalEnsemble, caplog: pytest.LogCaptureFixture, ends_alone: bool
) -> None:
    if ends_alone:  # With its stored class. A caller upgrades it to that of this release.
        until(lambda: (count_done("tasks"), count_done("pool")) == (20, 6))
        loaded.advance(60)
    results = {n: (n * n, "first" if n < 2 else "second") for n in range(20)}
    assert run_map("tasks") == results
    assert run_map("pool") == {str(n): results[n] for n in range(6)}
    assert "differ from those" not in caplog.text


@continuing("queued_calls")
def test_queued_calls_get_their_arguments_and_keep_their_keys(loaded: LocalEnsemble) -> None:
    loaded.advance(31)
    desk = get("Desk")
    assert desk.file.options(idempotency_key="first")("first") == 1
    assert desk.papers_and_count() == ["first", 1, True, 2]


@continuing("shipped_objects")
def test_shipped_objects_keep_their_rarer_parts(loaded: LocalEnsemble) -> None:
    assert get("Endpoints").listed() == [("192.0.2.1", 14000, "bank", "")]
    assert list(map(str, get("JobManager").list_jobs())) == ["Job 7: build @ None"]
    assert get("MeshMembership").get_group_members("mesh") == []
    assert get("AtomicReference").get_and_set.options(idempotency_key="kept")(None) == Fraction(1, 7)
    assert get("Queue").get() == Fraction(1, 3)
    assert get("Queue").get()() == "called"
    assert [each.method for each in get("Shelf").get().waiting] == ["acquire"]
    loaded.advance(1)
    assert replica().n_parked == 1, "all watchers are woken"


@continuing("priorities")
def test_priorities_keep_their_order(loaded: LocalEnsemble) -> None:
    get("PriorityQueue").put((3, -1))
    assert get("PriorityQueue").get_many(2000) == sorted([(3, -1), *((number % 7, number) for number in range(1100))])
    get("WorkQueue").put(3, priority=3)
    assert [delivery.item for delivery in get("WorkQueue").receive_many(9)] == [5, 3, 2, -1]


@continuing("shipped_attributes")
def test_shipped_classes_are_loaded_as_attributes(loaded: LocalEnsemble) -> None:
    assert get("Toolbox").changed() == []


@continuing("public_names")
def test_public_names_are_found(loaded: LocalEnsemble) -> None:
    saved = get("Shelf").get()
    assert saved == {name: getattr(concoord, name) for name in saved}
    late, failed = get("errors").get()
    assert (repr(late), failed.failures, failed.results) == ("CallTimeout('late')", {1: "why"}, {2: 4})


@continuing("values")
def test_values_keep_what_pickle_alone_would_lose(loaded: LocalEnsemble) -> None:
    assert get("Values").check() == {
        "iterators": [9, 2, 9, (1, 1)],
        "subclasses": [[2, 3], "recent", "cause"],
        "dicts": [{"value": 9}] * 3,
        "identities": [True, True],
        "functions": [3, "number", "other"],
    }


@continuing("arrays")
def test_arrays_keep_their_layout_and_their_views(loaded: LocalEnsemble) -> None:
    assert get("Arrays").check() == [[[10, 11, 12], [13, 14, 15]], (2, 4), [15, 13], False, "view"]


@continuing("tensors")
def test_tensors_keep_their_views(loaded: LocalEnsemble) -> None:
    assert get("Tensors").check() == [[12, 13], [2.0], False]


if "type_aliases" in SCENES:

    @continuing("type_aliases")
    def test_a_type_alias_keeps_its_value(loaded: LocalEnsemble) -> None:
        assert get("Annotated").parts() == "(T, list[Tree[T]])"


@continuing("context_variables")
def test_a_task_keeps_its_context_variables(loaded: LocalEnsemble) -> None:
    loaded.advance(11)
    assert get("Variables").outcomes() == {"task": ["Bob", 1, 3, "nobody"]}


@continuing("lost_values")
def test_whoever_needs_a_lost_value_gets_an_error(loaded: LocalEnsemble) -> None:
    with pytest.raises(concoord.ConcoordError, match="could not keep an argument"):
        loaded.advance(21)
    assert get("Careless").outcomes() == {"promised": TypeError, "gathered": TypeError, "sleeper": None}


@continuing("leftovers")
def test_the_leftovers_of_rare_histories_are_loaded(loaded: LocalEnsemble) -> None:
    assert get("Leftovers").kinds() == [tagged(tag, 1) for tag in ("Vanished", "Parked", "CallContext")]
    assert get("Leftovers").opened_item.options(idempotency_key="kept")() == ["item"]


@continuing("removed_method")
def test_a_removed_method_says_so(loaded: LocalEnsemble) -> None:
    with pytest.raises(AttributeError, match="an upgrade has removed the method '_ring'"):
        get("Bell").press()


@continuing("class_attributes")
def test_an_upgrade_does_not_take_unchanged_variables_for_changed(loaded: LocalEnsemble) -> None:
    later = type("Tariffs", (), {"__module__": __name__, "plain": [], "others": []})
    assert concoord.upgrade("Tariffs", later).concoord_info().version == 2


@continuing("account_after_a_read")
def test_an_object_that_was_read_keeps_its_writes(loaded: LocalEnsemble) -> None:
    assert [get("Account").deposit(10) for _ in range(100)] == list(range(110, 1110, 10))


@continuing("account_after_a_restart")
def test_an_object_that_was_losing_writes_keeps_them_from_now_on(loaded: LocalEnsemble) -> None:
    balance = get("Account").get(["EUR"])
    # The broken object had two balances. It has answered from one, and its snapshot has the other.
    assert (get("Shelf").get()[-1], balance) in [(1100, 1100), (110, 120)]
    assert [get("Account").deposit(10) - balance for _ in range(100)] == list(range(10, 1010, 10))


@continuing("stored_proxy")
def test_a_stored_proxy_reaches_its_librarys_object(loaded: LocalEnsemble) -> None:
    get("Shelf").get().append(2)
    assert list(get("deque")) == [1, 2]


@continuing("unread_items")
def test_of_two_saved_futures_the_unread_gives_its_item_back(loaded: LocalEnsemble) -> None:
    assert (get("Queue").qsize(), get("Taker").end()) == (0, 1)
    loaded.advance(1)
    assert get("Queue").get_many(5) == [2]
