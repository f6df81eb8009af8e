"""``Config`` refuses settings that cannot work."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from concoord_ray.config import LARGEST_FRAME_BYTES, MAX_MEMBERS, Config
from concoord_ray.errors import ConfigurationError


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ({"acceptors": 0}, "acceptors=0: an ensemble needs at least one"),
        ({"replicas": -1}, "replicas=-1: an ensemble needs at least one"),
        ({"acceptors": MAX_MEMBERS + 1}, f"at most {MAX_MEMBERS}"),
        ({"registries": 2**70}, f"at most {MAX_MEMBERS}"),
        ({"max_sessions": 2**70}, "give a number up to"),
        ({"heartbeat_interval_s": 0.0}, "positive number of seconds"),
        ({"session_ttl_s": float("nan")}, "positive number of seconds"),
        ({"election_timeout_s": float("inf")}, "positive number of seconds"),
        ({"max_sessions": 0}, "give a positive number"),
        ({"digest_interval_slots": 0}, "give a positive number"),
        ({"max_frame_bytes": -1}, "give a positive number"),
        ({"max_frame_bytes": LARGEST_FRAME_BYTES + 1}, f"at most {LARGEST_FRAME_BYTES} bytes"),
        ({"placement": "spread"}, "use SPREAD"),
        ({"session_ttl_s": 0.3}, "4 times heartbeat_interval_s .* live clients would expire"),
        ({"election_timeout_s": 0.15}, "2 times heartbeat_interval_s .* live leaders"),
    ],
)
def test_invalid_settings_are_refused(settings: dict[str, Any], reason: str) -> None:
    with pytest.raises(ConfigurationError, match=reason):
        Config(**settings)


def test_the_smallest_ensemble_and_the_largest_frame_are_valid() -> None:
    Config(acceptors=1, replicas=1, registries=1, max_frame_bytes=LARGEST_FRAME_BYTES)


def test_the_shared_limit_grows_with_that_of_one_process_and_does_not_shrink() -> None:
    assert Config(max_unacknowledged_bytes=1).max_reply_cache_bytes == 1 << 30
    assert Config(max_unacknowledged_bytes=1 << 30).max_reply_cache_bytes == 4 << 30


def test_a_page_of_the_log_fits_into_a_small_frame() -> None:
    config = Config(max_frame_bytes=1 << 20)
    assert config.catch_up_page_bytes < config.max_payload_bytes


def test_stored_settings_that_no_longer_exist_are_ignored() -> None:
    stored = msgspec.msgpack.encode({"replicas": 5, "max_kept_bytes": 1, "max_slots_in_flight": 1})
    assert msgspec.msgpack.decode(stored, type=Config) == Config(replicas=5)
