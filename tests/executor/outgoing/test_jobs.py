"""Whose dispatcher gets an object's calls, command by command. The test plays the jobs and their dispatchers."""

from __future__ import annotations

import pickle
import random
from collections import Counter
from types import SimpleNamespace
from typing import Any
from unittest import mock

import msgspec
import pytest
from msgspec.structs import replace

from concoord_ray.config import Config
from concoord_ray.executor.state_machine.effects.effects import LogEffects
from concoord_ray.executor.state_machine.effects.outgoing_calls import find_outbox
from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.objects import Map
from concoord_ray.on_ray.dispatcher.exchange_buffer import ExchangeBuffer
from concoord_ray.protocol.applied import DispatchersMissing
from concoord_ray.protocol.callers import Creator, JobEnvironment
from concoord_ray.protocol.commands import (
    Attach,
    ClaimCalls,
    Construct,
    Delete,
    DescribeOutgoing,
    FindRefs,
    RegisterObject,
    Resume,
)
from concoord_ray.protocol.outgoing import (
    MAP_MODULE,
    CallSpec,
    DispatchRequest,
    Grounds,
    OutgoingSummary,
    RefResult,
    RefsInUse,
    ResultKind,
    key_of_result,
)
from concoord_ray.runtime.pickling.ray_types.actor_handles import ActorHandle
from concoord_ray.runtime.pickling.ray_types.ray_tasks import RemoteClass, RemoteTask
from concoord_ray.runtime.pickling.values.caller_classes import decode
from tests.executor.state_machine.families.test_families import of_key
from tests.executor.state_machine.lifecycle.test_reinstate import copy_of
from tests.executor.state_machine.log import Handle, Log, creation, result, upgrading
from tests.executor.state_machine.restored import AlwaysRestoredLog, RestoredLog

FIRST, SECOND, THIRD = (JobEnvironment(digest, has_files=True, cluster="old") for digest in ("1", "2", "3"))
SHELL = JobEnvironment("", has_files=False, cluster="old")
VARIABLES = JobEnvironment("4", has_files=False, cluster="old")
DONE = RefResult(ResultKind.VALUE, pickle.dumps(None))


def in_next_cluster(environment: JobEnvironment) -> JobEnvironment:
    return replace(environment, cluster="new")


def ingest(version: bytes) -> type:
    embed = RemoteTask("embed", version, 1)
    model = RemoteClass("Model", b"class " + version, {})

    class Ingest:
        def __init__(self, *, calls_at_once: bool = False) -> None:
            self.refs = [embed.remote(self)] if calls_at_once else []

        def start(self, label: Any, task: Any = None) -> None:
            self.refs.append((task or embed).remote(label))

        def ask(self, label: Any, actor: bytes = b"id") -> None:
            self.refs.append(ActorHandle(actor, "Server", "cluster", b"").serve.remote(label))

        def load_model(self) -> None:
            self.model = model.remote("created")

        def ask_model(self) -> None:
            self.model.run.remote("asked")

        def send_self(self) -> None:
            embed.remote(self)

        def cancel_first(self) -> None:
            self.refs[0].cancel_call()

    return Ingest


def spec_of(order: DispatchRequest) -> CallSpec:
    assert order.submission is not None
    return order.submission


def argument_of(order: DispatchRequest) -> Any:
    """Return the one argument of a call. A replicated object comes as its ``ObjectInfo``."""
    (argument,), _, _ = decode(spec_of(order).arguments, lambda _, info: info)
    return argument


def labels(orders: list[DispatchRequest]) -> list[Any]:
    return list(map(argument_of, orders))


class Term:
    """One dispatcher."""

    def __init__(self, log: RestoredLog, job: str, environment: JobEnvironment) -> None:
        self._client = log.open()
        self.ledger = ExchangeBuffer(job, result(self._client.ask(Attach(job, "site", environment))), Config())
        self.code: dict[bytes, bytes] = {}
        self.deleted: list[int] = []

    def exchange(self, *finished: DispatchRequest) -> list[DispatchRequest]:
        for order in finished:
            self.ledger.add_result(order.object_id, order.call_id, 0, DONE)
        orders = self.ledger.apply_reply(result(self._client.ask(self.ledger.next_exchange())))
        self.code |= orders.code
        self.deleted += orders.deleted
        return orders.requests

    def versions(self) -> list[bytes]:
        """Return the code of each task in the next orders."""
        return [self.code[spec_of(order).target] for order in self.exchange()]


class Jobs:
    """An object that the job "a" has created, with that job's dispatcher."""

    def __init__(self, environment: JobEnvironment = FIRST, log: RestoredLog | None = None, **fields: Any) -> None:
        self.log = log or RestoredLog()
        self.caller = self.log.open()
        self.id = self.create(environment, **{"name": "ingest", **fields})
        self.first = self.attach("a", environment)

    def create(self, environment: JobEnvironment, **fields: Any) -> int:
        command = replace(creation(ingest(b"v1")), creator=Creator("a", environment=environment), **fields)
        object_id: int = result(self.caller.ask(command)).object_id
        self.caller.ask(RegisterObject(object_id))
        return object_id

    def attach(self, job: str, environment: JobEnvironment) -> Term:
        return Term(self.log, job, environment)

    def call(self, method: str, *args: Any) -> None:
        self.caller.call(self.id, method, *args)

    def claim(self, claim: Grounds, job: str, environment: JobEnvironment, **fields: bool) -> str:
        return str(result(self.caller.ask(ClaimCalls(self.id, claim, job, environment, **fields))))

    def upgrade(self, job: str, environment: JobEnvironment, version: bytes = b"v1") -> str:
        """Return the object's job afterwards."""
        claim = ClaimCalls(0, Grounds.UPGRADE, job, environment)
        result(self.caller.ask(replace(upgrading(self.id, ingest(version)), claim=claim)))
        return str(result(self.caller.ask(RegisterObject(self.id))))

    @property
    def summary(self) -> OutgoingSummary:
        return msgspec.msgpack.decode(result(self.log.look(DescribeOutgoing())), type=OutgoingSummary)


@pytest.fixture
def jobs() -> Jobs:
    return Jobs()


# Waiting for files.


@pytest.mark.parametrize("has_attached", [True, False])
def test_calls_wait_in_a_cluster_without_files_until_a_job_with_files_comes(jobs: Jobs, has_attached: bool) -> None:
    jobs.call("start", "running")
    jobs.first.exchange()
    if has_attached:
        assert jobs.attach("a", in_next_cluster(SHELL)).exchange() == []
        assert "'ingest'" in jobs.summary.without_files
    assert jobs.claim(Grounds.GET_IF_EXISTS, "b", in_next_cluster(VARIABLES)) == ""
    assert jobs.claim(Grounds.GET_IF_EXISTS, "b", in_next_cluster(FIRST)) == "b"
    second = jobs.attach("b", in_next_cluster(FIRST))
    if not has_attached:  # Only now is it known that the first dispatcher is gone.
        assert jobs.attach("a", in_next_cluster(SHELL)).exchange() == []
    assert labels(second.exchange()) == ["running"]
    assert (jobs.summary.without_files, jobs.summary.jobs) == ("", ["b"])


def test_resume_lets_calls_go_without_files_but_waives_nothing_while_they_have_some(jobs: Jobs) -> None:
    jobs.call("start", "waiting")
    assert jobs.claim(Grounds.RESUME, "b", SHELL) == ""
    bare = jobs.attach("a", in_next_cluster(SHELL))
    assert bare.exchange() == []
    assert jobs.claim(Grounds.RESUME, "b", in_next_cluster(SHELL)) == "a"
    assert (labels(bare.exchange()), jobs.summary.without_files) == (["waiting"], "")


@pytest.mark.parametrize(
    ("creator", "name", "starter"), [(FIRST, "ingest", SECOND), (FIRST, None, SHELL), (VARIABLES, "ingest", SHELL)]
)
def test_other_calls_go_with_the_starter(creator: JobEnvironment, name: str | None, starter: JobEnvironment) -> None:
    jobs = Jobs(creator, name=name)
    jobs.call("start", "goes")
    assert labels(jobs.attach("a", in_next_cluster(starter)).exchange()) == ["goes"]
    assert jobs.claim(Grounds.GET_IF_EXISTS, "b", in_next_cluster(THIRD)) == ""


def test_a_guest_takes_no_calls_from_a_dispatcher_that_has_files(jobs: Jobs) -> None:
    assert [jobs.claim(claim, "b", in_next_cluster(SECOND), is_guest=True) for claim in Grounds] == [""] * len(Grounds)


def test_the_keys_of_a_family_wait_and_move_with_it() -> None:
    jobs = Jobs(is_family=True)
    jobs.caller.ask(of_key(jobs.id, 1, "start", "early key"))
    assert jobs.attach("a", in_next_cluster(SHELL)).exchange() == []
    jobs.claim(Grounds.GET_IF_EXISTS, "b", in_next_cluster(FIRST))
    jobs.caller.ask(of_key(jobs.id, 2, "start", "late key"))
    assert labels(jobs.attach("b", in_next_cluster(FIRST)).exchange()) == ["early key", "late key"]


@pytest.mark.parametrize("name", ["ingest", None])
def test_only_the_work_of_a_surviving_object_keeps_its_job_from_ending(name: str | None) -> None:
    jobs = Jobs(name=name)
    assert jobs.summary.working_jobs == []
    jobs.call("load_model")
    assert jobs.summary.working_jobs == (["a"] if name else [])
    jobs.log.open().create(Map, {"kept": Handle(jobs.id)}, name="table")
    assert jobs.summary.working_jobs == ["a"]


# Upgrades.


def test_an_upgrade_moves_only_later_calls_and_an_actors_calls_stay_together() -> None:
    jobs = Jobs(log=AlwaysRestoredLog())
    jobs.call("start", "running")
    running = jobs.first.exchange()
    jobs.call("ask", "queued")
    assert jobs.upgrade("b", SECOND) == "b"
    for call in (("start", "later"), ("ask", "same actor"), ("ask", "other actor", b"other")):
        jobs.call(*call)
    second = jobs.attach("b", SECOND)
    assert labels(second.exchange()) == ["later", "other actor"]
    left = jobs.first.exchange()
    assert labels(left) == ["queued", "same actor"]
    jobs.call("cancel_first")
    assert ([order.cancel is not None for order in jobs.first.exchange()], second.exchange()) == ([True], [])
    assert (jobs.first.exchange(*running, *left), jobs.first.deleted, jobs.summary.jobs) == ([], [], ["b"])


def test_an_earlier_environment_or_a_job_without_files_moves_calls_only_by_force(jobs: Jobs) -> None:
    assert jobs.upgrade("b", FIRST) == "a"
    assert jobs.upgrade("b", SECOND) == "b"
    assert [jobs.upgrade("c", environment) for environment in (FIRST, SHELL, VARIABLES)] == ["b"] * 3
    assert jobs.claim(Grounds.FORCED_UPGRADE, "c", FIRST, is_dry_run=True) == "c"
    assert jobs.upgrade("d", SECOND) == "b"
    assert jobs.claim(Grounds.FORCED_UPGRADE, "c", FIRST) == "c"
    assert jobs.upgrade("d", SECOND) == "c"


def test_force_moves_calls_to_a_job_with_the_same_files_for_its_namespace_and_its_log(jobs: Jobs) -> None:
    assert [jobs.claim(Grounds.FORCED_UPGRADE, job, FIRST) for job in "abb"] == ["a", "b", "b"]


def test_an_upgrade_to_an_earlier_class_moves_nothing(jobs: Jobs) -> None:
    jobs.upgrade("b", SECOND, b"v2")
    assert jobs.upgrade("c", THIRD, b"v1") == "b"


def test_an_old_job_that_has_taken_over_gives_way_to_the_present_environment(jobs: Jobs) -> None:
    jobs.upgrade("b", SECOND)
    assert jobs.claim(Grounds.GET_IF_EXISTS, "c", in_next_cluster(FIRST)) == "c"
    assert jobs.upgrade("d", in_next_cluster(SECOND)) == "d"


def test_a_job_without_any_environment_brings_new_workers_but_drops_no_variables() -> None:
    assert Jobs(SHELL).upgrade("b", SHELL) == "b"
    assert Jobs(VARIABLES).upgrade("b", SHELL) == "a"


def test_each_environment_within_a_job_has_its_own_dispatcher(jobs: Jobs) -> None:
    assert jobs.upgrade("a", SECOND) == "a:2"
    jobs.create(SECOND, name="other")
    assert jobs.summary.jobs == ["a:2"]


def test_a_lost_call_has_the_present_task_and_job_unless_its_task_was_an_argument(jobs: Jobs) -> None:
    jobs.call("start", "own")
    (own,) = jobs.first.exchange()
    jobs.call("start", "given", RemoteTask("embed", b"namesake", 1))
    jobs.upgrade("b", SECOND, b"v2")
    assert (jobs.first.code[spec_of(own).target], jobs.first.versions()) == (b"v1", [b"namesake"])
    jobs.upgrade("b", SECOND, b"v3")
    second = jobs.attach("b", SECOND)
    assert second.exchange() == []
    assert jobs.attach("a", FIRST).exchange() == []
    assert second.versions() == [b"v3", b"namesake"]


def test_a_created_actor_stays_in_its_job_and_restarts_in_the_present_one_with_the_present_class(jobs: Jobs) -> None:
    jobs.call("load_model")
    jobs.first.exchange()
    jobs.upgrade("b", SECOND, b"v2")
    jobs.call("ask_model")
    second = jobs.attach("b", SECOND)
    assert (second.exchange(), labels(jobs.first.exchange())) == ([], ["asked"])
    jobs.attach("a", FIRST)
    assert (labels(second.exchange()), list(second.code.values())) == (["created", "asked"], [b"class v2"])


def test_a_reader_of_a_moved_call_is_sent_to_its_new_dispatcher(jobs: Jobs) -> None:
    jobs.call("start", "running")
    (order,) = jobs.first.exchange()
    old, new = (key_of_result(job, "here", jobs.id, f"{order.call_id}.0") for job in "ab")

    def ask() -> tuple[bool, dict[str, str]]:
        found = msgspec.msgpack.decode(result(jobs.log.look(FindRefs("a", (old,)))), type=RefsInUse)
        return old in found.keys, found.moved

    jobs.upgrade("b", SECOND)
    assert ask() == (True, {})
    jobs.attach("a", FIRST)
    assert ask() == (False, {old: new})


def test_a_deletion_reaches_a_former_job(jobs: Jobs) -> None:
    jobs.call("start", "running")
    jobs.first.exchange()
    jobs.upgrade("b", SECOND)
    jobs.caller.ask(Delete(jobs.id))
    jobs.first.exchange()
    table = jobs.log.machines[0].state.dispatchers
    assert (jobs.first.deleted, table.former_jobs, table.histories) == ([jobs.id], {}, {})


@pytest.mark.parametrize("seed", range(5))
def test_through_any_claims_and_losses_a_call_has_one_dispatcher_and_an_actor_its_order(seed: int) -> None:
    rng = random.Random(seed)
    jobs = Jobs()
    environments = {"a": FIRST, "b": SECOND, "c": THIRD}
    terms = {"a": jobs.first}
    running: dict[str, list[DispatchRequest]] = {"a": []}
    finished: Counter[int] = Counter()
    made = []

    def attach(job: str) -> None:
        terms[job] = jobs.attach(job, environments[job[0]])
        running[job] = []

    def exchange(job: str, count: int) -> None:
        ending, running[job] = running[job][:count], running[job][count:]
        finished.update(labels(ending))
        running[job] += terms[job].exchange(*ending)
        everywhere = [label for orders in running.values() for label in labels(orders)]
        assert max(Counter([*everywhere, *finished.elements()]).values(), default=1) == 1
        of_actor = [
            labels([order for order in orders if spec_of(order).name == "serve"]) for orders in running.values()
        ]
        assert [each for each in of_actor if each] in ([], [sorted(label for each in of_actor for label in each)])

    for step in range(150):
        action = rng.choice(("start", "ask", "exchange", "exchange", "exchange", "claim", "lose", "restore"))
        if action in ("start", "ask"):
            made.append(step)
            jobs.call(action, step)
        elif action == "claim":
            name = rng.choice("abc")
            if (job := jobs.claim(Grounds.FORCED_UPGRADE, name, environments[name])) not in terms:
                attach(job)
        elif action == "lose":
            attach(rng.choice(list(terms)))
        elif action == "restore":
            jobs.log.restore()
        else:
            exchange(rng.choice(list(terms)), rng.randrange(3))
    for job in [*terms] * 3:
        exchange(job, len(running[job]))
    assert sorted(finished) == made
    assert (len(find_outbox(jobs.log.machines[1].objects.record(jobs.id)) or ()), len(jobs.summary.jobs)) == (0, 1)


# Losses.


def test_losses_count_against_a_call_only_while_no_call_finishes_that_is_as_old(jobs: Jobs) -> None:
    for label in ("stuck", "quick", "queued"):
        jobs.log.pass_time(1)
        jobs.call("start", label)
    jobs.first.exchange()
    second = jobs.attach("a", FIRST)
    _, quick, _ = second.exchange()
    second.exchange(quick)
    specs = map(spec_of, jobs.attach("a", FIRST).exchange())
    assert [(spec.n_losses, spec.n_fruitless_losses) for spec in specs] == [(2, 2), (2, 1)]


# Copies, and ``self``.


class Workflow:
    """Names no task."""

    def __init__(self, step: Any) -> None:
        self._step = step

    def run(self) -> None:
        self._step("charged")


@pytest.mark.parametrize("is_recovery", [False, True])
def test_a_copy_is_held_although_its_original_has_never_called_ray(is_recovery: bool) -> None:
    jobs = Jobs()
    copy = jobs.caller.create(Workflow, RemoteTask("charge", b"", 1).remote, name="workflow")
    if is_recovery:
        jobs.caller.ask(
            RegisterObject(copy)
        )  # As for any class with a ``.remote``, even if that only calls other objects.
        earlier = StateMachine("here")
        earlier.restore(jobs.log.machines[0].snapshot(), load=False)
        data = earlier.moved_to("here", site="site", is_copy=True)
        for machine in jobs.log.machines:
            machine.restore(data)
            machine.take_applied()
        jobs.caller = jobs.log.open()
    else:
        copy = result(jobs.caller.ask(copy_of(jobs.log, "workflow"))).object_id
        jobs.caller.ask(Resume(copy))
    assert "Workflow" not in jobs.summary.held
    with mock.patch.object(LogEffects, "capture_output") as take_output:
        jobs.caller.call(copy, "run")
    assert b"wait until you resume it" in take_output.call_args.args[1]
    dispatcher = jobs.attach("", SHELL)
    assert (dispatcher.exchange(), "Workflow" in jobs.summary.held) == ([], True)
    jobs.caller.ask(Resume(copy, releases_calls=True))
    assert labels(dispatcher.exchange()) == ["charged"]


def test_a_copy_has_the_job_of_its_original_and_its_pending_call_names_the_copy(jobs: Jobs) -> None:
    jobs.call("send_self")
    jobs.first.exchange()
    jobs.upgrade("b", SECOND)
    second = jobs.attach("b", SECOND)
    for original, name in (("ingest", "copy"), ("copy", "copy of the copy")):
        copy = result(jobs.caller.ask(replace(copy_of(jobs.log, original), name=name))).object_id
        jobs.caller.ask(Resume(copy, releases_calls=True))
        jobs.log.restore()
        (order,) = second.exchange()
        assert spec_of(order).copies[argument_of(order).object_id][:2] == (copy, name)


def test_self_is_a_handle_in_the_constructor_of_an_object_and_of_a_key(jobs: Jobs) -> None:
    arguments = creation(Workflow, calls_at_once=True).args
    plain = jobs.create(FIRST, name="plain", args=arguments)
    family = jobs.create(FIRST, name="all", args=arguments, is_family=True)
    jobs.caller.ask(of_key(family, 7, "cancel_first"))
    assert [info.name for info in labels(jobs.first.exchange())] == ["plain", "all[7]"]
    jobs.caller.ask(Construct(plain, "main", arguments))
    (order,) = jobs.first.exchange()
    assert argument_of(order).object_id == plain


# Finished maps.


def test_a_finished_map_gets_a_dispatcher_again_only_for_new_work() -> None:
    class LikeMap(ingest(b"v1")):
        progress = SimpleNamespace(n_waiting=0)

    def reported() -> list[tuple[str, ...]]:
        return [event.jobs for event in log.applied.events_of(DispatchersMissing)]

    log = Log()
    caller = log.open()
    map_id = 0
    for job in "ab":
        command = replace(creation(LikeMap, name=job), creator=Creator(job))
        map_id = result(caller.ask(replace(command, about=replace(command.about, module=MAP_MODULE)))).object_id
        caller.ask(RegisterObject(map_id))
        assert reported() == [()]
        assert not msgspec.msgpack.decode(result(log.look(FindRefs(job))), type=RefsInUse).has_objects
    caller.call(map_id, "start", "late")
    assert reported() == [("b",)]
    other_id = result(caller.ask(replace(creation(ingest(b"v1")), creator=Creator("a")))).object_id
    caller.call(other_id, "start", "first")
    assert reported() == [("a", "b")]
    caller.ask(Delete(other_id))
    assert reported() == [("b",)]
