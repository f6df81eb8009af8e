"""``LossNotice`` by itself: exactly one caller hears of what a restart has taken from its process."""

from __future__ import annotations

import pytest

from concoord_ray.client.loss_errors import LossNotice
from concoord_ray.client.pending_call import PendingCall
from concoord_ray.errors import CallCancelled, SessionExpired
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import PLAIN, Call, encode_plain
from tests.support.roles import ENSEMBLE


def calling(method: str) -> PendingCall:
    return PendingCall(Call(1, method, "1", b""))


def answer(question: PendingCall, value: object) -> None:
    question.end(Reply(0, 0, PLAIN, encode_plain(value)))


def after_restart(*, held_something: bool) -> LossNotice:
    notice = LossNotice()
    notice.expect(ENSEMBLE, 7, ensemble=ENSEMBLE)
    question = notice.query_previous_session(8)
    assert (notice.holds_back(calling("get")), notice.holds_back(question)) == (True, False)
    answer(question, held_something)
    return notice


def test_a_session_that_held_nothing_is_no_loss() -> None:
    assert not after_restart(held_something=False).holds_back(calling("get"))


def test_the_error_goes_to_the_first_caller_of_a_method_that_still_waits() -> None:
    notice = after_restart(held_something=True)
    assert not notice.holds_back(calling("__repr__"))
    impatient, patient = calling("get"), calling("get")
    question = notice.query_and_report(impatient, name="default", ensemble=ENSEMBLE)
    impatient.fail(CallCancelled("It has stopped waiting."))
    answer(question, 0)
    assert notice.is_for(patient)
    answer(notice.query_and_report(patient, name="default", ensemble=ENSEMBLE), 0)
    with pytest.raises(SessionExpired, match="stopped and started again"):
        patient.result()
    assert not notice.holds_back(calling("get"))
