"""A driver's console shows only the output of the user's own program."""

from __future__ import annotations

import json
import signal
from pathlib import Path

import pytest

from tests.integration.drivers import Driver, Drivers
from tests.integration.waiting import until

pytestmark = [pytest.mark.ray, pytest.mark.weekly, pytest.mark.usefixtures("cluster")]

ORDINARY = """
ensemble = concoord.init("quiet", acceptors=3, replicas=2)
counter = concoord.Counter.options(name="c", ensemble="quiet", get_if_exists=True).remote()
for _ in range(20):
    counter.increment()
ray.get([counter.increment.remote() for _ in range(20)])
with concoord.Lock.options(ensemble="quiet").remote():
    pass
print(counter.getvalue(), ensemble.status().has_quorum)
ensemble.shutdown()
"""


def test_a_healthy_program_prints_only_its_own_output(drivers: Drivers) -> None:
    """With the logs of all workers shown to the driver, as is Ray's default."""
    driver = drivers.start(ORDINARY + "import time; time.sleep(2)", log_to_driver=True)
    printed = driver.finish()
    said = [line for line in (*printed, *driver.stderr().splitlines()) if line.strip() and not _is_rays_own(line)]
    assert said == ["40 True"]


TALKING = """
import logging

@concoord.replicated(ensemble="talking", name="talker", get_if_exists=True)
class Talker:
    def say(self, word):
        print("printed", word)
        logging.warning("logged %s", word)

@ray.remote
def in_a_task(talker):
    talker.say(f"in {job} task")

if job == "first":
    concoord.init("talking", acceptors=1, replicas=2)
talker = Talker.remote()
talker.say(f"in {job} driver")
ray.get(in_a_task.remote(talker))
talker.say.remote(f"in {job} dropped")
"""


def test_what_a_method_prints_shows_once_in_the_job_that_calls_it(drivers: Drivers) -> None:
    stay = "import signal; signal.signal(signal.SIGUSR1, lambda *_: exit(concoord.shutdown('talking'))); signal.pause()"
    first = drivers.start(TALKING + stay, log_to_driver=True, job="first")
    _expect_output(first, "first")
    later = drivers.start(TALKING + "import signal; signal.pause()", log_to_driver=True, job="later")
    _expect_output(later, "later")
    first.send_signal(signal.SIGUSR1)
    assert [line for line in first.finish() if "printed" in line] == []
    assert first.stderr().count("logged") == 3


def _expect_output(driver: Driver, job: str) -> None:
    lines: list[str] = []
    while len(lines) < 3:
        if "printed" in (line := driver.line()):
            lines.append(line.partition("(Talker) ")[2])
    assert sorted(lines) == [f"printed in {job} {where}" for where in ("driver", "dropped", "task")]
    until(lambda: driver.stderr().count(f"(Talker) WARNING:root:logged in {job}") == 3)


CONFIGURED = """
import asyncio, logging, signal, ray
import concoord_ray as concoord
context = ray.init(log_to_driver=shows, logging_config=ray.LoggingConfig(encoding="JSON", log_level="INFO"))

@concoord.replicated
class Talker:
    def say(self, word):
        logging.debug("too quiet %s", word)
        logging.info("said %s", word, extra={"order": 17})
    async def fail(self, seconds, word):
        await asyncio.sleep(seconds)
        raise KeyError(word)

@ray.remote(num_cpus=0)
class Caller:
    async def call(self, talker):
        await talker.say.remote(f"by actor {shows}")
        talker.fail.remote(1000, "is deleted")
        talker.fail.remote(0.2, f"was dropped {shows}")
        await asyncio.gather(talker.fail.remote(0.3, "was read"), return_exceptions=True)

talker, caller = Talker.remote(), Caller.remote()
talker.say(f"by driver {shows}")
ray.get(caller.call.remote(talker))
concoord.delete(talker)
print(context["session_dir"], ray.get_runtime_context().get_job_id())
signal.pause()
"""


@pytest.mark.usefixtures("ensemble")
@pytest.mark.parametrize("shows", [True, False])
def test_logs_and_unread_errors_go_where_the_job_wants_an_actors(drivers: Drivers, tmp_path: Path, shows: bool) -> None:
    (tmp_path / "job.py").write_text(f"shows = {shows}{CONFIGURED}")
    driver = drivers.process("job.py", cwd=tmp_path)
    session, job = driver.line().split()

    def in_files() -> str:
        return "".join(path.read_text() for path in Path(session, "logs").glob("worker-*.err"))

    for read in (in_files, driver.stderr) if shows else (in_files,):
        until(lambda: f"KeyError: 'was dropped {shows}'" in read())  # noqa: B023
        records = [json.loads(line) for line in read().splitlines() if f'"job_id": "{job}"' in line]
        said = sorted(record["message"] for record in records if record.get("order") == 17)
        assert said == [f"said by actor {shows}", f"said by driver {shows}"]
        assert sum("Unhandled error" in record["message"] for record in records) == 1
        assert "too quiet" not in read()
    assert driver.stderr().count("said by") == (2 if shows else 0)


LEAVING = """
import asyncio, time, ray
import concoord_ray as concoord
ray.init(log_to_driver=False)

@concoord.replicated(ensemble="leaving")
class Shop:
    async def order(self):
        await asyncio.sleep(3600)
    def ping(self):
        pass

concoord.init("leaving", acceptors=1, replicas=1)
named, unnamed = Shop.options(name="shop").remote(), Shop.remote()
for _ in range(50):
    named.order.remote()
unnamed.order.remote()
ray.get(named.ping.remote())
concoord.shutdown("leaving")
print("left", flush=True)
time.sleep(600)
"""


def test_the_calls_that_a_driver_leaves_to_a_named_object_print_no_errors(drivers: Drivers, tmp_path: Path) -> None:
    (tmp_path / "job.py").write_text(LEAVING)
    driver = drivers.process("job.py", cwd=tmp_path)
    driver.line()
    until(lambda: "Unhandled error" in driver.stderr())
    assert driver.stderr().count("Unhandled error") == 1  # That of the object without a name.


NO_DISK = """
for storage in storages:
    try:
        concoord.init("speechless", acceptors=3, replicas=3, storage=storage)
    except concoord.ConfigurationError as error:
        print(error)
"""


def test_an_unusable_storage_path_is_reported_once(drivers: Drivers, tmp_path: Path) -> None:
    """The error appears once for all members, and without a traceback."""
    (tmp_path / "file").touch()
    driver = drivers.start(NO_DISK, storages=[str(tmp_path / "file"), "/proc/nothing"])
    printed = driver.finish()
    assert len(printed) == 2
    for line, cause in zip(printed, ("File exists", "No such file or directory"), strict=True):
        assert "without acceptor 0, acceptor 1, acceptor 2, replica 0, replica 1, replica 2" in line
        assert line.count(cause) == line.count("Fix the disk") == 1
    assert "Traceback" not in driver.stderr()
    assert "Unhandled error" not in driver.stderr()


def _is_rays_own(line: str) -> bool:
    """Whether Ray prints the line when any program connects, or has many actors for the machine that it runs on."""
    phrases = ("worker.py", "authentication_token_setup.py", "PYTHON worker processes have been started")
    return any(phrase in line for phrase in phrases)
