"""A ``Config`` in which tests and the simulator can also set the limits that users cannot."""

from __future__ import annotations

from concoord_ray.config import Config

_DEFAULTS = Config()


class TunedConfig(Config, frozen=True, kw_only=True):
    """The fixed and derived limits as fields. They are lost where a ``Config`` is decoded."""

    retransmit_interval_s: float = _DEFAULTS.retransmit_interval_s
    max_queued_bytes: int = _DEFAULTS.max_queued_bytes
    max_slots_in_flight: int = _DEFAULTS.max_slots_in_flight
    catch_up_page_bytes: int = _DEFAULTS.catch_up_page_bytes
    max_reply_cache_bytes: int = _DEFAULTS.max_reply_cache_bytes
