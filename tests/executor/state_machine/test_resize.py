"""``Resize`` commands in the log set the size of the ensemble."""

from __future__ import annotations

from concoord_ray.config import Config
from concoord_ray.protocol.commands import Resize
from tests.executor.state_machine.log import Client, refused, result


def test_resize_keeps_the_numbers_that_are_not_given(client: Client) -> None:
    start = Config()
    slot, *size = result(*client.send(Resize(None, 5)))
    assert size == [start.acceptors, 5]
    later, *size = result(*client.send(Resize(1, None)))
    assert size == [1, 5]
    assert later > slot
    assert result(*client.send(Resize(None, None)))[1:] == (1, 5)


def test_invalid_sizes_are_refused_and_change_nothing(client: Client) -> None:
    for command in (Resize(0, None), Resize(3, -1)):
        assert refused(*client.send(command)) == "ConfigurationError"
    assert result(*client.send(Resize(None, 2)))[1:] == (Config().acceptors, 2)
