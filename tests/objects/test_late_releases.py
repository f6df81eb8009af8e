"""A plain release from another process does not free the next holder's grant while an expired one awaits it."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from concoord_ray.errors import GrantLost
from concoord_ray.objects import Lock, Semaphore
from concoord_ray.protocol.batches import Batch
from tests.executor.state_machine.log import SECOND_NS, Log, calling, error, result


class Story:
    def __init__(self, kind):
        self.log = Log()
        self.producer, self.worker, self.other = (self.log.open() for _ in range(3))
        self.target = self.producer.create(kind)

    def expire(self, **options):
        self.producer.call(self.target, "acquire", ttl=1, **options)
        self.wait()

    def wait(self):
        self.log.time_ns += 2 * SECOND_NS
        self.log.decide()

    def is_refused(self, client, **options):
        reply = client.ask(calling(self.target, "release", **options))
        return reply.outcome.name == "RAISED" and isinstance(error(reply), GrantLost)

    def is_held(self):
        return self.other.call(self.target, "locked")


@pytest.fixture(params=[Lock, Semaphore])
def story(request):
    return Story(request.param)


@pytest.mark.parametrize("detach", [False, True])
@pytest.mark.parametrize("next_detach", [False, True])
def test_a_late_release_is_refused_once(story, detach, next_detach):
    story.expire(detach=detach)
    story.other.call(story.target, "acquire", detach=next_detach)
    assert (story.is_refused(story.worker), story.is_held()) == (True, True)
    assert (story.is_refused(story.worker), story.is_held()) == (False, False)


def test_the_next_holder_releases_its_own_grant(story):
    story.expire(detach=True)
    story.other.call(story.target, "acquire")
    assert (story.is_refused(story.other), story.is_held()) == (False, False)


def test_the_next_holders_process_releases_from_another_thread(story):
    story.expire()
    story.other.call(story.target, "acquire", ttl=60)
    reply = story.other.ask(replace(calling(story.target, "release"), owner="another thread"))
    assert (result(reply), story.is_held()) == (None, False)
    assert story.is_refused(story.producer)


def test_one_crashed_worker_costs_one_refusal(story):
    story.expire(detach=True)
    refusals = []
    for _ in range(3):
        story.producer.call(story.target, "acquire", detach=True, ttl=1)
        refusals.append(story.is_refused(story.worker))
        story.wait()
    assert refusals == [True, False, False]


@pytest.mark.parametrize("options", [{}, {"name": "job", "detach": True}])
def test_a_grant_whose_late_release_has_come_refuses_no_other(story, options):
    story.expire(**options)
    assert story.is_refused(story.producer, name=options.get("name"))
    story.other.call(story.target, "acquire")
    assert (story.is_refused(story.worker), story.is_held()) == (False, False)


def test_a_grant_that_expired_in_a_slot_of_rc4_refuses_nothing(story):
    story.producer.call(story.target, "acquire", ttl=1, detach=True)
    entries = story.other.entry(calling(story.target, "acquire")), story.worker.entry(calling(story.target, "release"))
    machine, later_ns = story.log.machines[0], story.log.time_ns + 2 * SECOND_NS
    machine.apply_batch(machine.next_slot, Batch(later_ns, later_ns, entries, rules_version=13))
    assert list(map(result, machine.take_applied().replies)) == [True, None]
