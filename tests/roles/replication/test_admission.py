"""The limit on the size of a call or a result. ``test_replica_core`` has the limits on the queues."""

from __future__ import annotations

from concoord_ray.config import Config
from concoord_ray.roles.replication.admission import _PEAK_WINDOW_S, SizeLimit

CONFIG = Config()


def test_the_status_shows_the_largest_size_that_has_fitted_for_a_while() -> None:
    limit = SizeLimit(CONFIG, 0.0)
    assert not limit.check(CONFIG.max_payload_bytes + 1)
    assert limit.utilization == 0
    assert limit.check(CONFIG.max_payload_bytes)
    assert limit.check(limit.small_bytes + 1)
    assert limit.utilization == 1
    limit.tick(_PEAK_WINDOW_S + 1)
    assert limit.utilization == 0
    assert limit.check(limit.small_bytes + 1)
    assert 0.5 < limit.utilization < 0.51
