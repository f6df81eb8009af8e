"""A driver's console shows only the output of the user's own program."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from tests.integration.drivers import Driver, Drivers
from tests.integration.waiting import until

pytestmark = [pytest.mark.ray, pytest.mark.usefixtures("cluster")]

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


@pytest.mark.slow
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
