"""However a real interpreter ends, its archive gets every call, and the other clusters notice only a pause.

``.ci/run`` repeats some of them with other Pythons, and with 3.12.2, which refuses new threads at exit.
"""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import MagicMock, Mock

import pytest

from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.interpreter.thread_pool import ThreadPool
from concoord_ray.on_ray.handover import driver_exit
from concoord_ray.on_ray.ray_private.worker import RAYS_WORKER
from concoord_ray.storage.archive.chain import Chain
from concoord_ray.storage.archive.manifest import ManifestKind
from concoord_ray.storage.disk.decided_log_files import read_saved
from tests.integration.drivers import Driver, Drivers
from tests.integration.waiting import PATIENCE_S, until

#: Counts in a thread until the file "<role>.end" appears. Then it counts a last time, and ends as ``ending`` says.
COUNTING = """
import os, sys, threading, time
import ray
import concoord_ray as concoord

def count():
    print("count", counter.increment_and_get(), flush=True)

def keep_counting():
    while not os.path.exists(f"{folder}/{role}.end"):
        count()
        time.sleep(0.02)
    count()

ray.init("local", num_cpus=1, include_dashboard=False, log_to_driver=False)
takeover = role != "client"
concoord.init(archive=f"file://{folder}", takeover=takeover, replicas=1, acceptors=1, archive_takeover_s=600)
counter = concoord.AtomicLong.options(name="counter", get_if_exists=True).remote()
if ending == "thread":  # The main thread ends at once.
    threading.Thread(target=keep_counting).start()
else:
    keep_counting()
    if ending.startswith("SIG"):
        print("waits", flush=True)
        time.sleep(900)
    exec(ending)
"""
ENDINGS = ["thread", "pass", "sys.exit(3)", "1 / 0", "SIGINT", "SIGTERM"]


class Scripts:
    """Scripts that each start a Ray of their own, and count in the ensemble of one archive."""

    def __init__(self, drivers: Drivers, folder: Path, ending: str) -> None:
        self.chain = Chain(folder.as_uri(), "default")
        self._drivers, self._folder, self._ending = drivers, folder, ending
        self._started: dict[str, Driver] = {}

    def start(self, *roles: str) -> None:
        for role in roles:
            values = {"folder": str(self._folder), "role": role, "ending": self._ending}
            self._started[role] = self._drivers.start(COUNTING, connect=False, log_to_driver=False, **values)
        for role in roles:
            self._started[role].line()

    def end(self, role: str) -> None:
        driver = self._started[role]
        (self._folder / f"{role}.end").touch()
        if self._ending.startswith("SIG"):
            until(lambda: "waits\n" in driver.printed)
            # A terminal sends Ctrl-C to the whole process group, and an init system sends SIGTERM to one process.
            (os.killpg if self._ending == "SIGINT" else os.kill)(driver.pid, signal.Signals[self._ending])
        driver.exit_code()
        assert not [each for each in ("this driver", "RuntimeError", "concoord_ray.errors") if each in driver.stderr()]

    def counts(self, *roles: str) -> list[int]:
        lines = [line.split() for role in roles or self._started for line in self._started[role].printed]
        return sorted(int(words[1]) for words in lines if words[:1] == ["count"])


@pytest.fixture
def drivers(monkeypatch: pytest.MonkeyPatch) -> Iterator[Drivers]:
    monkeypatch.setenv("RAY_AUTH_MODE", "token")  # Ray 2.60's `ray start` demands it, but `ray.init(address)` does not.
    with Drivers("") as started:
        yield started


@pytest.mark.ray
@pytest.mark.timeout(900)
@pytest.mark.weekly
@pytest.mark.parametrize("ending", ENDINGS)
def test_no_call_is_lost_whichever_cluster_ends(drivers: Drivers, tmp_path: Path, ending: str) -> None:
    scripts = Scripts(drivers, tmp_path, ending)
    scripts.start("owner")
    scripts.start("guest")
    scripts.end("guest")
    scripts.start("heir", "client")
    scripts.end("owner")
    for role in ("client", "heir"):
        until(lambda role=role: scripts.counts(role)[-1] > scripts.counts("owner")[-1] + 50)
    scripts.end("client")
    scripts.end("heir")
    assert scripts.chain.end().manifest.kind is ManifestKind.RELEASE
    scripts.start("next")
    scripts.end("next")
    assert scripts.counts() == list(range(1, len(scripts.counts()) + 1))


@pytest.mark.weekly
@pytest.mark.ray
def test_a_driver_releases_an_archive_that_only_its_task_has_used(drivers: Drivers, tmp_path: Path) -> None:
    source = """
        import concoord_ray as concoord
        import ray
        ray.init("local", num_cpus=1, include_dashboard=False, log_to_driver=False)
        ray.get(ray.remote(lambda: concoord.init(archive=url, replicas=1, acceptors=1) and None).remote())
    """
    drivers.run(source, connect=False, url=tmp_path.as_uri())
    assert Chain(tmp_path.as_uri(), "default").end().manifest.kind is ManifestKind.RELEASE


@pytest.mark.ray
@pytest.mark.weekly
def test_a_driver_releases_the_archive_of_each_cluster_that_it_starts(drivers: Drivers, tmp_path: Path) -> None:
    source = """
        import ray
        import concoord_ray as concoord
        for url in urls:
            ray.init("local", num_cpus=1, include_dashboard=False)
            concoord.init(archive=url, replicas=1, acceptors=1)
            concoord.Counter.options(name="counter").remote().increment()
            ray.shutdown()
    """
    urls = [(tmp_path / name).as_uri() for name in ("first", "second")]
    drivers.run(source, connect=False, urls=urls)
    assert [Chain(url, "default").end().manifest.kind for url in urls] == [ManifestKind.RELEASE] * 2


WITH_STORAGE = """
import os, signal
import ray
import concoord_ray as concoord
from concoord_ray.on_ray.cluster import member_requests

if is_interrupted:  # Ctrl-C comes when the shutdown is under way, and has saved nothing yet.
    member_requests.save_storage = lambda plan: os.killpg(0, signal.SIGINT)
ray.init("local", num_cpus=1, include_dashboard=False, log_to_driver=False)
concoord.init(storage=folder, replicas=1, acceptors=1)
print(concoord.Counter.options(name="runs", get_if_exists=True).remote().increment())
"""


@pytest.mark.ray
@pytest.mark.weekly
def test_a_script_with_storage_leaves_a_final_snapshot_and_ctrl_c_loses_nothing(
    drivers: Drivers, tmp_path: Path
) -> None:
    for count, is_interrupted in enumerate((True, False), 1):
        driver = drivers.start(WITH_STORAGE, connect=False, folder=str(tmp_path), is_interrupted=is_interrupted)
        assert driver.line() == str(count)
        driver.exit_code()
        assert ("KeyboardInterrupt" in driver.stderr()) is is_interrupted
    check_has_final_snapshot(tmp_path, 2)


def check_has_final_snapshot(storage: Path, count: int) -> None:
    saved = read_saved(next(storage.glob("default/*/replica-0")))
    assert saved is not None
    machine = StateMachine(saved.ensemble)
    machine.restore(saved.snapshot)
    assert [counter.getvalue() for _, counter in machine.objects.instances(0, 1)][:1] == [count]


#: Its hook is older than the import of Ray, as in any script that leaves that to ``concoord.init``.
WITH_A_HOOK = """
import atexit, time
import concoord_ray as concoord

@atexit.register
def count_twice():
    print(counter.increment(), concoord.Counter.options(name="counter", get_if_exists=True).remote().increment())
    print(ray.get(counter.increment.remote()))
    lock.release()

import ray
from concoord_ray.on_ray.handover import driver_exit

ray.init("local", num_cpus=1, include_dashboard=False, log_to_driver=False)
concoord.init(**settings, replicas=1, acceptors=1)
counter = concoord.Counter.options(name="counter").remote()
lock = concoord.RLock.remote()
lock.acquire()
if ending == "SIGTERM":  # The state is too large to be saved before Ray's alarm.
    driver_exit.stop = lambda *arguments, stop=driver_exit.stop: time.sleep(4) or stop(*arguments)
print(ray.get(counter.increment.remote()))
while ending.startswith("SIG"):
    time.sleep(0.05)
assert ending == "return"
"""


@pytest.mark.ray
@pytest.mark.weekly
@pytest.mark.parametrize("ending", ["return", "exception", "SIGINT", "SIGTERM"])
@pytest.mark.parametrize("kept_in", ["memory", "storage", "archive"])
def test_a_scripts_own_hook_runs_before_the_state_is_saved(
    drivers: Drivers, tmp_path: Path, kept_in: str, ending: str
) -> None:
    settings = {"memory": {}, "storage": {"storage": str(tmp_path)}, "archive": {"archive": tmp_path.as_uri()}}
    driver = drivers.start(WITH_A_HOOK, connect=False, settings=settings[kept_in], ending=ending)
    assert driver.line() == "1"
    if ending.startswith("SIG"):
        (os.killpg if ending == "SIGINT" else os.kill)(driver.pid, signal.Signals[ending])
    assert [driver.line(), driver.line()] == ["2 3", "4"]
    driver.exit_code()
    assert not [each for each in ("this driver", "atexit callback") if each in driver.stderr()], driver.stderr()
    if kept_in == "storage":
        check_has_final_snapshot(tmp_path, 4)
    elif kept_in == "archive":
        assert Chain(tmp_path.as_uri(), "default").end().manifest.kind is ManifestKind.RELEASE


@pytest.mark.ray
@pytest.mark.weekly
def test_a_process_remembers_its_saved_ensemble_in_the_next_cluster(drivers: Drivers, tmp_path: Path) -> None:
    source = """
        import re
        import ray
        import concoord_ray as concoord
        def count():
            print(concoord.Counter.options(name="counter", get_if_exists=True).remote().increment())
        ray.init("local", num_cpus=1, include_dashboard=False, log_to_driver=False)
        concoord.init(storage=folder, replicas=1, acceptors=1)
        count()
        ray.shutdown()
        ray.init("local", num_cpus=1, include_dashboard=False, log_to_driver=False)
        errors = []
        for use in (lambda: ray.get(ray.remote(count).remote())), count:
            try:
                use()
            except concoord.ConfigurationError as error:
                errors.append(re.search("concoord.init[(].*?[)]", str(error))[0])
        of_task, of_driver = errors
        assert of_task == of_driver
        exec(of_task)
        count()
    """
    assert drivers.run(source, connect=False, timeout_s=3 * PATIENCE_S, folder=str(tmp_path)) == ["1", "2"]


#: Runs a cluster as its child, and kills it in a hook that is newer than the ensemble.
KILLING_ITS_CLUSTER = """
import atexit, os, signal, socket, subprocess, sys
import ray
import concoord_ray as concoord

def count(times):
    counter = concoord.Counter.options(name="counter", get_if_exists=True).remote()
    return [counter.increment() for _ in range(times)][-1]

def kill_cluster():
    if caller == "hook":
        count(1)
    os.killpg(head.pid, signal.SIGKILL)

os.environ.update(CONCOORD_ARCHIVE=url, CONCOORD_REPLICAS="1", CONCOORD_ACCEPTORS="1")
os.environ.update(CONCOORD_ARCHIVE_MAY_LOSE_CALLS="1")
with socket.create_server(("", 0)) as probe:
    port = probe.getsockname()[1]
command = [sys.executable, "-u", "-m", "ray.scripts.scripts", "start", "--head", "--block", f"--port={port}"]
command += ["--num-cpus=1", "--include-dashboard=false", f"--temp-dir={folder}"]
head = subprocess.Popen(command, stdout=subprocess.PIPE, start_new_session=True)
try:
    next(line for line in head.stdout if b"--block" in line)
    ray.init(f"127.0.0.1:{port}", log_to_driver=False)
    print(ray.get(ray.remote(count).remote(200)) if caller == "task" else count(200))
finally:
    atexit.register(kill_cluster)
"""


@pytest.mark.ray
@pytest.mark.weekly
@pytest.mark.parametrize("caller", ["driver", "task", "hook"])
def test_the_archive_is_saved_before_a_hook_kills_the_cluster(drivers: Drivers, tmp_path: Path, caller: str) -> None:
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:  # Ray's sockets need a short path.
        driver = drivers.start(KILLING_ITS_CLUSTER, connect=False, url=tmp_path.as_uri(), folder=folder, caller=caller)
        assert (driver.line(), driver.exit_code()) == ("200", 0)
    count = archived_count(tmp_path)
    has_warned = "this driver" in driver.stderr()
    # The members outlive the head for a moment, which may be enough to archive the hook's call.
    assert count >= 200
    assert (has_warned or count == 201) if caller == "hook" else not has_warned, driver.stderr()


def archived_count(folder: Path) -> int:
    chain = Chain(folder.as_uri(), "default")
    saved = chain.state(chain.end().manifest)
    machine = StateMachine(saved.ensemble)
    if saved.snapshot:
        machine.restore(saved.snapshot)
    for slot, value in enumerate(saved.values, saved.first_slot):
        machine.apply(slot, value)
    (count,) = (counter.getvalue() for _, counter in machine.objects.instances(0, 1))
    return int(count)


#: Copies the archive after the last flush, as a kill would leave it, and gives its daemon thread time for more calls.
WITH_A_DAEMON_THREAD = """
import atexit, contextlib, os, shutil, signal, socket, subprocess, sys, threading, time
atexit.register(lambda: os.killpg(head.pid, signal.SIGKILL))
import ray
import concoord_ray as concoord
from concoord_ray.interpreter.exit_steps import ExitStep, at_exit

def copy_archive():
    with contextlib.suppress(shutil.Error):  # A temporary file may disappear.
        shutil.copytree(f"{archives}/live", f"{archives}/copy")
    time.sleep(1)
    print(counts[-1])

def count():
    while True:
        with contextlib.suppress(concoord.ConcoordError):
            counts.append(counter.increment())
        time.sleep(0.001)

counts = []
with socket.create_server(("", 0)) as probe:
    port = probe.getsockname()[1]
command = [sys.executable, "-u", "-m", "ray.scripts.scripts", "start", "--head", "--block", f"--port={port}"]
command += ["--num-cpus=1", "--include-dashboard=false", f"--temp-dir={folder}"]
head = subprocess.Popen(command, stdout=subprocess.PIPE, start_new_session=True)
next(line for line in head.stdout if b"--block" in line)
ray.init(f"127.0.0.1:{port}", log_to_driver=False)
concoord.init(archive=f"file://{archives}/live", archive_may_lose_calls=True, replicas=1, acceptors=1)
counter = concoord.Counter.options(name="counter").remote()
threading.Thread(target=count, daemon=True).start()
while len(counts) < 100:
    time.sleep(0.01)
at_exit[ExitStep.CLOSE_PROXIES] = copy_archive
"""


@pytest.mark.ray
@pytest.mark.weekly
def test_no_call_of_a_daemon_thread_is_acknowledged_after_the_last_flush(drivers: Drivers, tmp_path: Path) -> None:
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        driver = drivers.start(WITH_A_DAEMON_THREAD, connect=False, archives=str(tmp_path), folder=folder)
        assert driver.exit_code() == 0, driver.stderr()
    assert archived_count(tmp_path / "copy") >= int(driver.line()) >= 100
    assert "this driver" not in driver.stderr()


#: Its hook is older than the package's, and so runs after the last flush.
WITH_AN_EARLY_HOOK = """
import atexit
import ray

@atexit.register
def count():
    for name in ("plain", "synchronous", "asynchronous"):
        try:
            print(concoord.get("counter", ensemble=name).increment())
        except concoord.ConfigurationError:
            print("refused")

import concoord_ray as concoord

ray.init(address, log_to_driver=False)
concoord.get("counter", ensemble=used).increment()
"""
SETTING_UP = """
import time
import ray
import concoord_ray as concoord

print(ray.init("local", num_cpus=1, include_dashboard=False, log_to_driver=False)["gcs_address"], flush=True)
for name in ("plain", "synchronous", "asynchronous"):
    archive = "" if name == "plain" else url
    concoord.init(name, archive=archive, archive_may_lose_calls=name == "asynchronous", replicas=1, acceptors=1)
    concoord.Counter.options(name="counter", ensemble=name).remote()
print("ready", flush=True)
time.sleep(600)
"""


@pytest.mark.ray
@pytest.mark.weekly
def test_only_calls_that_could_be_lost_are_refused_after_the_last_flush(drivers: Drivers, tmp_path: Path) -> None:
    cluster = drivers.start(SETTING_UP, connect=False, url=tmp_path.as_uri())
    address, _ = cluster.line(), cluster.line()
    first = drivers.start(WITH_AN_EARLY_HOOK, connect=False, address=address, used="synchronous")
    assert first.finish() == ["1", "2", "refused"]
    second = drivers.start(WITH_AN_EARLY_HOOK, connect=False, address=address, used="asynchronous")
    assert second.finish() == ["2", "3", "refused"]


def test_the_interpreter_exits_by_its_threads_then_the_first_save_then_the_newest_hook(drivers: Drivers) -> None:
    source = """
        import atexit, threading
        from concoord_ray.on_ray import exit_hook
        import ray
        exit_hook._leave = lambda is_final: print("save", is_final)
        atexit.register(print, "program")
        threading.Thread(target=lambda: threading.main_thread().join() or print("thread")).start()
    """
    assert drivers.run(source, connect=False) == ["thread", "save False", "program"]


def test_a_gcs_that_greets_or_is_silent_is_not_gone() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor(1) as pool:
        address = f"127.0.0.1:{server.getsockname()[1]}"
        server.settimeout(PATIENCE_S)
        assert not driver_exit._is_gcs_gone(address)  # It is silent, as with TLS.
        server.accept()[0].close()
        is_gone = pool.submit(driver_exit._is_gcs_gone, address)
        with server.accept()[0] as connection:
            connection.sendall(b"\0")
        assert not is_gone.result(PATIENCE_S)
    assert driver_exit._is_gcs_gone(address)


@pytest.mark.parametrize("imports", ["ray, concoord_ray", "concoord_ray"])
def test_the_interpreter_exits_by_the_programs_hook_then_our_steps_then_ray(
    drivers: Drivers, tmp_path: Path, imports: str
) -> None:
    ray = "import atexit\nis_initialized = bool\nshutdown = atexit.register(lambda: print('ray'))"
    (tmp_path / "ray.py").write_text(ray)
    source = f"""
        import atexit, sys
        sys.path.insert(0, folder)
        import {imports}
        from concoord_ray.interpreter.exit_steps import ExitStep, at_exit
        atexit.register(print, "program")
        import ray
        at_exit[ExitStep.CLOSE_SESSIONS] = lambda: print("close")
        at_exit[ExitStep.SAVE_STATE] = lambda: print("save") or 1 / 0
        ray.shutdown = ray.shutdown.__wrapped__  # Our wrapper needs the real Ray.
    """
    assert drivers.run(source, connect=False, folder=str(tmp_path)) == ["program", "save", "close", "ray"]


@pytest.mark.skipif(sys.version_info < (3, 13), reason="multiprocessing runs no exit hooks in a forked child")
def test_the_interpreter_exits_by_our_steps_in_a_child_that_has_not_inherited_a_connection(drivers: Drivers) -> None:
    source = """
        import atexit, multiprocessing
        from concoord_ray.interpreter.exit_steps import ExitStep, at_exit
        def in_child(function):
            child = multiprocessing.get_context("fork").Process(target=function)
            child.start()
            child.join()
        def job():
            from concoord_ray.on_ray.ray_private import worker
            worker.worker_id = lambda: b"as after ray.init"
            at_exit.clear()
            at_exit[ExitStep.SAVE_STATE] = lambda: print("save", flush=True)
            atexit.register(print, "program")
            in_child(int)  # This one must not end its parent's Ray.
        in_child(job)
    """
    assert drivers.run(source, connect=False) == ["program", "save"]


@pytest.mark.parametrize("second", [signal.SIGTERM, signal.SIGINT], ids=["terminated", "interrupted"])
def test_only_rays_alarm_is_put_off_while_the_interpreter_exits(drivers: Drivers, second: signal.Signals) -> None:
    source = """
        import signal
        from concoord_ray.on_ray.handover.driver_exit import time_to_save
        signal.signal(second, lambda *_: None)
        for handler, seconds in (signal.SIG_DFL, 0), (signal.SIG_DFL, 99), (print, 3), (signal.SIG_DFL, 3):
            signal.signal(signal.SIGALRM, handler)
            signal.getitimer = lambda _: (seconds, 0)
            signal.alarm = print
            with time_to_save():
                print("saves")
            signal.raise_signal(second)
    """
    driver = drivers.start(source, connect=False, second=int(second))
    assert [driver.line() for _ in range(6)] == ["saves", "saves", "saves", "30", "saves", "3"]
    assert driver.exit_code() == -second


def test_a_driver_leaves_each_cluster_once_though_its_id_repeats(monkeypatch: pytest.MonkeyPatch) -> None:
    leave_runs = Mock()
    for name in ("ray", "ray_nodes", "has_started_gcs"):
        monkeypatch.setattr(driver_exit, name, MagicMock())
    monkeypatch.setattr(driver_exit, "connections", list)
    monkeypatch.setattr(driver_exit, "_leave_runs", leave_runs)
    monkeypatch.setattr(driver_exit, "refuse_calls", Mock())
    monkeypatch.setattr(driver_exit, "_left_id", b"")
    monkeypatch.setattr(driver_exit, "_is_gcs_gone", lambda _: False)
    for session in ("monday", "monday", "tuesday"):
        with monkeypatch.context() as patched:
            driver = Mock(worker_id=b"first driver", node=Mock(session_name=session))
            patched.setattr(f"{RAYS_WORKER}.global_worker", driver)
            driver_exit.leave()
    assert leave_runs.call_count == 2


STEPS = ["_is_released", "await_archive", "detach", "stop"]


@pytest.mark.parametrize("step", STEPS)
def test_a_step_that_fails_does_not_keep_the_archive_from_being_released(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, step: str
) -> None:
    parts = Mock(**{"_is_released.return_value": False, "is_worker.return_value": False})
    for listing in (parts.connections, parts.gcs.find_plans, parts.ray_nodes.alive_nodes):
        listing.return_value = [Mock()]
    getattr(parts, step).side_effect = RuntimeError("a fault")
    of_ray = "ray_nodes", "has_started_gcs", "is_worker", "ray", "gcs", "connection_id"
    for name in (*STEPS, *of_ray, "archive_requests", "connections", "refuse_calls"):
        monkeypatch.setattr(driver_exit, name, getattr(parts, name))
    monkeypatch.setattr(driver_exit, "_left_id", b"")
    monkeypatch.setattr(driver_exit, "_is_gcs_gone", lambda _: False)
    monkeypatch.setattr(driver_exit, "last_saved_in", {})
    driver_exit.leave()
    assert (parts.stop.called, parts.archive_requests.release.called, "a fault" in caplog.text) == (True, True, True)


@pytest.mark.parametrize("pool", ["ThreadPool()", "used"])
def test_a_pool_works_while_the_interpreter_exits(pool: str) -> None:
    source = "import atexit; from concoord_ray.interpreter.thread_pool import ThreadPool\n"
    source += "used = ThreadPool(); used.submit(int).result()\n"
    source += f"atexit.register(lambda: print(*{pool}.map(abs, [-1])))"
    assert subprocess.check_output([sys.executable, "-c", source], text=True, timeout=PATIENCE_S) == "1\n"


def test_a_pool_that_was_shut_down_refuses_work() -> None:
    with ThreadPool() as pool:
        assert pool.submit(int).result() == 0
    with pytest.raises(RuntimeError, match="after shutdown"):
        pool.submit(int)


#: Its thread goes on after the main thread has ended. The first outage has made the client's pool start a thread.
OUTLIVING_THE_MAIN_THREAD = """
import threading
import ray
import concoord_ray as concoord
from tests.integration.members import await_all_alive, kill

def count_after_an_outage():
    status = await_all_alive("default")
    for member in (*status.acceptors, *status.replicas, *status.registries):
        kill(member)
    print(counter.increment())

ray.init("local", num_cpus=1, include_dashboard=False, log_to_driver=False)
concoord.init(replicas=1, acceptors=1, registries=1, quorum_timeout_s=60.0)
counter = concoord.Counter.remote()
count_after_an_outage()
threading.Thread(target=lambda: threading.main_thread().join() or count_after_an_outage()).start()
"""


@pytest.mark.ray
@pytest.mark.weekly
def test_a_thread_finds_restarted_members_after_the_main_thread_has_ended(drivers: Drivers) -> None:
    driver = drivers.start(OUTLIVING_THE_MAIN_THREAD, connect=False)
    assert driver.finish(3 * PATIENCE_S) == ["1", "2"], driver.stderr()
