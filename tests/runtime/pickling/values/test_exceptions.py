"""An exception reaches the caller unchanged, however its class is written. ``test_values.py`` has the usual ones."""

from __future__ import annotations

import copyreg

import pytest

from concoord_ray.protocol.sent_exceptions import error_summary
from concoord_ray.runtime.pickling.values.exceptions import decode_exception, encode_exception
from tests.executor.state_machine.log import no_handles
from tests.integration.samples import Call, every_path
from tests.runtime.pickling import raising


@every_path
@raising.every_case
@pytest.mark.usefixtures("concoord_local")
def test_a_difficult_exception_arrives_whole(name: str, call: Call) -> None:
    raising.check_arrival(name, call)


def test_the_whole_message_arrives_if_the_exception_cannot_be_unpickled() -> None:
    arrived = decode_exception(encode_exception(Lines(raising.FailsToLoad())), no_handles)
    assert type(arrived) is RuntimeError
    assert "ZeroDivisionError" in str(arrived)
    assert "Lines: first\nsecond" in str(arrived)


class Lines(Exception):
    def __str__(self) -> str:
        return "first\nsecond"


def test_a_reducer_in_copyreg_is_honoured(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(copyreg.dispatch_table, Lines, lambda _: (Lines, ("by copyreg",)))
    assert decode_exception(encode_exception(Lines()), no_handles).args == ("by copyreg",)


def test_the_summary_of_an_exception_has_every_line_of_its_message() -> None:
    with pytest.raises(ValueError, match="first") as caught:
        raise ValueError("first\n    second")
    assert error_summary(encode_exception(caught.value)) == "ValueError: first second"
