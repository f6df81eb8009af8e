"""Settings for every test."""

from __future__ import annotations

import asyncio
import gc
import importlib
import inspect
import logging
import os
import signal
import site
import sys
import tempfile
from collections import defaultdict
from collections.abc import Callable, Generator, Iterator
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

from concoord_ray.interpreter.garbage_collector import gc_disabled
from concoord_ray.on_ray.token_files import create_token
from tests.executor.state_machine.log import Client, Log
from tests.runtime.pickling.releases import Load, loader
from tests.support.certificates import make_certificates
from tests.support.seeds import SEED

# An example's duration depends more on the machine's other work than on the code. Nor do the examples depend on earlier
# runs, or on the literals of the modules that the tests so far have happened to import.
settings.register_profile(
    "repeatable",
    deadline=None,
    database=None,
    derandomize=not SEED,
    max_examples=100 if SEED else 20,  # `make test-all` has a seed, and runs these tests again with fresh examples.
    suppress_health_check=[HealthCheck.too_slow],
)
settings.load_profile("repeatable")
vars(providers)["_get_local_constants"] = vars(providers)["Constants"]

if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    # As in a background job of a shell. All processes that the tests start would ignore Ctrl-C and ray.cancel too.
    signal.signal(signal.SIGINT, signal.default_int_handler)
if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
    # As under nohup. A handler ignores the signal too, but is not inherited.
    signal.signal(signal.SIGHUP, lambda *_: None)

# By default, a worker that Ray starts gets a thirtieth of the CPU time of any other process, such as a simulator.
os.environ.setdefault("RAY_worker_niceness", "0")
# Ray gives up on a worker after 60 s, which a busy machine can need.
os.environ.setdefault("RAY_worker_register_timeout_seconds", "150")
# Below 1,000 log files, Ray searches for new ones ten times a second, and beyond that twice. A shared cluster has many.
os.environ.setdefault("RAY_LOG_MONITOR_MANY_FILES_THRESHOLD", "100")

#: The fixtures that stay until the last test on Ray has ended, and how late a file that uses them runs. An idle
#: ensemble takes a good part of a core, so none starts before it has to.
SHARED = {"cluster": 1, "ensemble": 2, "concoord_ensemble": 3}

#: What runs if no path is given, as in ``make test``. All tests together take hours.
MAIN_TESTS = (
    # On a real Ray: calls, locks, and the deaths of members.
    "integration/calls/test_calls.py",
    "integration/locks/test_locks.py",
    "integration/failures/test_failover.py",
    "integration/failures/test_all_killed.py",
    # Without Ray: Paxos, the state machine and its objects.
    "paxos",
    "executor/state_machine",
    "runtime/pickling/groups",
    "runtime/pickling/user_code",
    "objects",
    "sim/test_seeds.py::test_consensus_keeps_all_invariants",
    # The data of earlier releases.
    "formats/test_saved_names.py",
    "formats/scenes",
    "formats/transcripts/test_transcripts.py::test_a_backup_of_the_last_release_gives_its_recorded_answers",
    "formats/transcripts/test_transcripts.py::test_the_stories_call_every_public_method_of_every_shipped_object",
)

_TIME_LIMIT = pytest.StashKey[object]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--all", action="store_true", help="if no path is given, run all tests and not only the main ones")
    parser.addoption("--no-skips", action="store_true", help="a test that is skipped fails")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.skipped and item.config.getoption("--no-skips"):
        report.outcome = "failed"
    return report


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Apply ``--no-skips`` to a module that skips itself for lack of a library."""
    report = yield
    if report.skipped and collector.config.getoption("--no-skips"):
        report.outcome = "failed"
    return report


@pytest.hookimpl(tryfirst=True)
def pytest_timeout_set_timer(item: pytest.Item, settings: object) -> None:
    item.stash[_TIME_LIMIT] = settings


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Give the retry of a test its time limit too. pytest-timeout cancels the limit at the first failure."""
    if getattr(item, "execution_count", 1) > 1:
        item.config.hook.pytest_timeout_set_timer(item=item, settings=item.stash[_TIME_LIMIT])


def pytest_report_header() -> str:
    return f"seed: {SEED} (to repeat this run, set CONCOORD_TEST_SEED={SEED})"


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    """Give the tests and all their processes a home directory of their own, since tokens are kept there."""
    if sys.version_info < (3, 11):  # Its asyncio leaves this behind after a failed TLS handshake.
        config.addinivalue_line("filterwarnings", "ignore:unclosed transport <asyncio.sslproto:ResourceWarning")
    # Hypothesis keeps its generators in globals, and then does not find those, since ``small_heap`` hides them.
    config.addinivalue_line("filterwarnings", "ignore:It looks like `register_random` was passed")
    if SEED:
        config.option.hypothesis_seed = str(SEED)
    home = tempfile.TemporaryDirectory(prefix="concoord-home-")
    config.add_cleanup(home.cleanup)
    # These are only read: the user's packages, and the repositories that git trusts.
    os.environ.setdefault("PYTHONUSERBASE", site.getuserbase())
    os.environ.setdefault("GIT_CONFIG_GLOBAL", str(Path.home() / ".gitconfig"))
    os.environ["HOME"] = home.name
    for name in ("SUDO_USER", "CONCOORD_TOKEN"):
        os.environ.pop(name, None)
    create_token(Path(home.name, ".ray", "auth_token"))  # `ray start` creates none.


def pytest_sessionstart(session: pytest.Session) -> None:
    """Let a bare ``pytest`` run what ``make test`` does."""
    config = session.config
    if config.args_source is pytest.Config.ArgsSource.TESTPATHS and not config.getoption("--all"):
        config.args = [f"tests/{path}" for path in MAIN_TESTS]
        config.option.markexpr = config.option.markexpr or "not weekly"
        os.environ.setdefault("CONCOORD_SIM_SEEDS", "12")
        os.environ.setdefault("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER", "0")  # Keeps a Ray of one node on 127.0.0.1.


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Import the tests without the garbage collector, which would take a fifth of that time."""
    with gc_disabled():
        return (yield)


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Let one process run all tests that need Ray, since they share a cluster, and start them first."""
    on_ray = [item for item in items if item.get_closest_marker("ray") is not None]
    shares: defaultdict[Path, int] = defaultdict(int)
    for item in on_ray:
        used = [SHARED.get(name, 0) for name in getattr(item, "fixturenames", ())]
        shares[item.path] = max([shares[item.path], *used])
    for item in on_ray:
        item.add_marker(pytest.mark.xdist_group("ray"))
    items.sort(key=lambda item: shares[item.path] if item.get_closest_marker("ray") else -1)
    if hasattr(config, "workerinput"):  # One of several processes: short tests at the end let them finish together.
        items.sort(key=lambda item: item.get_closest_marker("ray") is None)


@pytest.hookimpl(tryfirst=True)
def pytest_pycollect_makeitem(name: str, obj: object) -> None:
    """Give a test that is a coroutine function the fixture that runs it."""
    if name.startswith("test_") and inspect.iscoroutinefunction(obj):
        pytest.mark.usefixtures("run_coroutine")(obj)


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Run a test that is a coroutine function on an event loop of its own."""
    if not inspect.iscoroutinefunction(pyfuncitem.obj):
        return None
    fixtures: dict[str, Any] = pyfuncitem.funcargs
    arguments = {name: fixtures[name] for name in inspect.signature(pyfuncitem.obj).parameters}
    fixtures["run_coroutine"](pyfuncitem.obj(**arguments))
    return True


@pytest.fixture
def run_coroutine() -> Callable[..., object]:
    """Runs a test that is a coroutine function."""
    return lambda main: asyncio.run(asyncio.wait_for(main, 60))


@pytest.fixture(autouse=True, scope="module")
def small_heap() -> None:
    """Hide all objects so far from the garbage collector, whose searches would take a fifth of a long run.

    ``gc.get_referrers`` does not find them either. A test of ``clocks.bound_clocks`` has to bind its clock itself.
    """
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True)
def log_level() -> Iterator[None]:
    """Restore the package's log level, which commands that show something change."""
    package = logging.getLogger("concoord_ray")
    level = package.level
    yield
    package.setLevel(level)


@pytest.fixture
def rays_queue() -> Iterator[Any]:
    """The module ``ray.util.queue``. No test imports it otherwise: while it is loaded, our queues raise its errors."""
    yield importlib.import_module("ray.util.queue")
    sys.modules.pop("ray.util.queue", None)


@pytest.fixture
def log() -> Log:
    """A state machine whose log the test writes. A module may put another kind of log in its place."""
    return Log()


@pytest.fixture
def client(log: Log) -> Client:
    """The first session of ``log``."""
    return log.open()


@pytest.fixture
def other(log: Log, client: Client) -> Client:
    """The second session of ``log``."""
    return log.open()


@pytest.fixture
def load() -> Iterator[Load]:
    """Return a function that loads a release of a user's module."""
    with loader() as load:
        yield load


@pytest.fixture(scope="session")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with a CA, and a certificate of it."""
    return make_certificates(tmp_path_factory.mktemp("certificates"))


@pytest.fixture(scope="session")
def foreign_certificates(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The same of another CA."""
    return make_certificates(tmp_path_factory.mktemp("foreign"))
