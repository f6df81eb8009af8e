"""Only reading a record's payload opens it."""

from __future__ import annotations

from unittest.mock import patch

from concoord_ray.protocol.deliveries import Delivery
from concoord_ray.protocol.payloads import Closed, payload_of


def test_a_record_is_shown_and_compared_without_opening_its_payload() -> None:
    closed = Closed()
    delivery = Delivery(closed, 7, 1, "r")
    assert (payload_of(delivery), Delivery("open", 7, 1, "r").item) == (closed, "open")
    assert repr(delivery) == f"Delivery(item={closed!r}, id=7, attempt=1, receipt='r')"
    others = Delivery(closed, 7, 1, "r"), Delivery(closed, 7, 2, "r"), Delivery(None, 7, 1, "r"), closed
    assert [delivery == each for each in others] == [True, False, False, False]
    with patch.object(Closed, "open", return_value="opened"):
        assert str(delivery.item) == "opened"
