"""Warn of the limits at which calls fail, and of the expiry of a TLS certificate, while there is still time to act.

Each member reports the utilization of every limit that it knows (``MemberReport.limits``). The status and the metrics
are both derived from these reports.
"""

from __future__ import annotations

import time
from collections.abc import Collection

from concoord_ray.config import Config
from concoord_ray.protocol.executor_results import NEAR_LIMIT
from concoord_ray.roles.messaging.member_directory import MemberReport

#: The fraction of a certificate's lifetime from which the status warns. The alert rules use the same value.
_LIFE_SHARE = 0.9

#: By limit: what can be done instead of raising it.
_REMEDIES = {
    "max_objects": ("Delete objects, or give families an idle_ttl, which deletes idle keys with their data"),
    "max_idempotency_keys": "Shorten idempotency_ttl_s, after which a repeated call is executed again",
    "max_parked_calls": "Let fewer calls wait",
    "max_calls_per_process": "Keep fewer calls of one process in flight",
    "max_bytes_per_process": "Keep fewer large calls of one process in flight",
    "max_frame_bytes": "Split large arguments and results",
    "max_unacknowledged_bytes": "Keep fewer large results in flight",
    "max_sessions": "Call from fewer processes",
    "max_client_connections": "Call from fewer processes",
    "max_queued_commands": "Send fewer calls at once",
    "max_log_bytes": "Look for a replica that is behind or cannot take a snapshot",
}


def life_used(report: MemberReport) -> float:
    """Return the elapsed fraction of the lifetime of a member's TLS certificate; 0 without a certificate."""
    now_s = time.time()
    shares = [(now_s - begin_s) / max(1, end_s - begin_s) for begin_s, end_s in report.certificates]
    return max(shares, default=0)


def limit_warnings(reports: Collection[MemberReport], config: Config) -> tuple[str, ...]:
    """Return a warning for each limit that is near, and for each node whose certificate expires soon."""
    warnings = []
    for name in _REMEDIES:
        share = max((report.limits.get(name, 0) for report in reports), default=0)
        if share >= NEAR_LIMIT:
            warnings.append(_limit_warning(name, share, config))
    warnings += [_certificate_warning(report) for report in reports if life_used(report) >= _LIFE_SHARE]
    return tuple(dict.fromkeys(warnings))  # The members of a node share its certificate.


def _limit_warning(name: str, share: float, config: Config) -> str:
    limit = getattr(config, name)
    remedy = _REMEDIES[name]
    if name in config.__struct_fields__:  # The other limits are not settings.
        remedy += f", or raise it with concoord.restart(ENSEMBLE, {name}={2 * limit})"
    return f"{share:.0%} of {name}={limit} is in use, and calls fail at that limit. {remedy}."


def _certificate_warning(report: MemberReport) -> str:
    first_end_s = min(end_s for _, end_s in report.certificates)
    end = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(first_end_s))
    return (
        f"The TLS certificate on node {report.node_id:.8}, or that of its CA, ends at {end}. "
        "No connection can be opened after that. Renew the files, and call concoord.restart(ENSEMBLE)."
    )
