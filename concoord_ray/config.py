"""Define the settings of an ensemble: its size, its disks, its timeouts and its limits.

The ``Config`` is fixed for one run of the ensemble, and is the same for all its members.
"""

from __future__ import annotations

import math
from typing import Any, ClassVar

import msgspec

from concoord_ray.errors import ConfigurationError
from concoord_ray.inputs.durations import as_seconds
from concoord_ray.inputs.quoting import quoted

#: The largest length that a frame's header can hold.
LARGEST_FRAME_BYTES = (1 << 30) - 1

#: The maximum number of members of each role. Every member talks to every other, so useful numbers are much smaller.
MAX_MEMBERS = 99
#: The largest integer that a message between members can carry.
_MAX_INT = (1 << 63) - 1

#: Each row is (setting, factor, other setting, consequence). The setting must be at least ``factor`` times the other
#: setting. The consequence of a smaller value goes into the error message.
_NOT_BELOW = (
    ("session_ttl_s", 4, "heartbeat_interval_s", "live clients would expire"),
    ("election_timeout_s", 2, "heartbeat_interval_s", "live leaders would be deposed"),
)

#: Only the package's own tests change these settings, to make rare events frequent. The manual and the help omit them.
_TEST_SETTINGS = ("snapshot_log_bytes", "disk_retry_s", "truncate_slots", "digest_interval_slots")


class Config(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of an ensemble.

    Pass them as keywords to ``init`` or ``restart``, and read them from ``Ensemble.config``. Names that end in ``_s``
    are in seconds, or given as a ``timedelta``, and names that end in ``_bytes`` are in bytes.

    Examples:
        ```py
        ensemble = concoord.init(session_ttl_s=30)  # Give the settings to init, as keywords.
        print(ensemble.config.session_ttl_s)
        ```
    """

    # Members.
    #: Number of members that store the log. Any minority of them may die.
    acceptors: int = 3
    #: Number of members that execute calls. All but one may die.
    replicas: int = 3
    #: Number of members that keep the directory of all members.
    registries: int = 1
    #: Ray's strategy for placing the members on nodes: SPREAD, STRICT_SPREAD, PACK or STRICT_PACK.
    placement: str = "SPREAD"
    #: The nodes that may have members, in Ray's syntax: ``{"ray.io/market-type": "!spot", "disk": "in(ssd,nvme)"}``.
    label_selector: dict[str, str] = {}
    #: A label of nodes, such as "ray.io/availability-zone", over whose values the members are spread.
    failure_domain: str = ""
    #: The Ray runtime environment of the members. By default they use the cluster's environment, not a job's.
    runtime_env: dict[str, Any] = {}
    #: The lowest and the highest TCP port at which members and gateways may listen. If it is empty, they choose among
    #: the ports that Ray has for the workers of their node.
    ports: tuple[int, ...] = ()

    # Disks.
    #: The directory for the data of acceptors and replicas, on the disk of each node. If it is empty, members keep
    #: unsynced files in their node's Ray directory (``disk.temp_storage``). Those files survive the death of a process,
    #: but not the end of the node.
    storage: str = ""

    # The archive.
    #: The URL of the archive, where the state outlives the cluster: s3://, gs://, az:// or file://. Empty for none.
    archive: str = ""
    #: Without ``storage``, a call returns only when the archive has it. That takes one request to the bucket (about
    #: 50 ms; under constant load about $300 a month on S3), and calls wait in an outage. If True, calls never wait, and
    #: the loss of the cluster loses those of the last second, or of the whole outage. No later cluster inherits it.
    archive_may_lose_calls: bool = False
    #: How far back a point-in-time restore can go, counting only time in which the ensemble ran. Older data is deleted.
    archive_retention_s: float = 7 * 24 * 3600.0
    #: How long the cluster that owns the archive may be unresponsive, and not write to it, before another cluster may
    #: take over. An idle owner writes three times in this period.
    archive_takeover_s: float = 30.0

    # Logs.
    #: The "host:port" of a ``concoord logdaemon`` to which every member also sends its log messages; empty for none.
    log_to: str = ""
    #: The members' log level, such as "DEBUG" or "INFO". Defaults to each node's CONCOORD_LOG_LEVEL, or else to
    #: WARNING.
    log_level: str = ""

    # Timeouts. A closed connection is noticed at once, so these are for members and processes that hang.
    #: Interval at which the leader sends heartbeats.
    heartbeat_interval_s: float = 0.1
    #: Another replica takes over when the leader has been silent for a random time between this and twice this.
    election_timeout_s: float = 1.5
    #: How long a process may be unresponsive before it loses its locks and other grants.
    session_ttl_s: float = 10.0
    #: Time without a leader before a call fails with QuorumLost.
    quorum_timeout_s: float = 15.0
    #: A call that times out is cancelled. If that is not confirmed within this time, the call raises OutcomeUnknown.
    cancel_timeout_s: float = 3.0
    #: If one method, or other user code, runs for longer than this on a replica, its object is quarantined.
    method_timeout_s: float = 30.0
    #: A call that runs for this long counts as slow. Its method is then named in log messages, in the status, and in
    #: the errors of calls that time out behind it.
    slow_method_s: float = 0.1

    # Calls in flight. Beyond these limits calls wait, or fail with Overloaded.
    #: The maximum size of a message. Arguments must be slightly smaller; see FrameTooLarge. A larger result is
    #: sent in pieces.
    max_frame_bytes: int = 64 << 20
    #: The maximum number of unfinished calls of one process. Calls that can wait, such as ``acquire``, and all other
    #: calls are counted separately.
    max_calls_per_process: int = 100_000
    #: The maximum total size of the arguments of one process's unfinished calls, counted separately in the same way.
    max_bytes_per_process: int = 256 << 20
    #: The maximum number of a process's ``.remote()`` calls that wait, as for a lock or an argument. Each takes about
    #: 100 kB on the process's node. ``.aio()`` calls do not count.
    max_waiting_refs_per_process: int = 16_000
    #: The maximum number of clients and gateways that one member serves.
    max_client_connections: int = 20_000
    #: The maximum number of commands, and of reads, that the leader has accepted but not yet executed.
    max_queued_commands: int = 100_000

    # The log.
    #: New commands wait while the part of the log that some replica still needs is larger than this.
    max_log_bytes: int = 256 << 20

    # The replicated state. Beyond these limits new calls fail with Overloaded.
    #: The maximum number of processes that use the ensemble at once.
    max_sessions: int = 50_000
    #: The maximum number of objects in the ensemble.
    max_objects: int = 1_000_000
    #: The maximum number of waiting calls, such as those waiting for a lock. Each takes about 2 kB on every replica.
    max_parked_calls: int = 200_000
    #: The maximum total size of the results that one process has not yet acknowledged, plus 200 bytes for each.
    max_unacknowledged_bytes: int = 256 << 20

    # Idempotency keys.
    #: How long an idempotency key is kept after its first call. Time in which the ensemble is stopped does not count.
    idempotency_ttl_s: float = 86_400.0
    #: The maximum number of idempotency keys of all objects together. Beyond it, calls with a new key raise Overloaded.
    max_idempotency_keys: int = 1_000_000
    #: The maximum total size of the results that are kept for idempotency keys. Beyond it, the oldest results are
    #: evicted, but their keys are kept.
    max_idempotency_bytes: int = 256 << 20

    # For the package's own tests (``_TEST_SETTINGS``).
    #: The log must grow by at least this much before a replica writes its next snapshot to disk.
    snapshot_log_bytes: int = 4 << 20
    #: Longest pause of a member after a disk failure, before it tries again.
    #: Without storage it is also the interval at which a member checks that its files are still there.
    disk_retry_s: float = 5.0
    #: Slots that every replica has executed are dropped from the log in steps of this many.
    truncate_slots: int = 4096
    #: Slots between comparisons of a sample of all objects. An object of a user's class is also compared a second after
    #: each call to it.
    digest_interval_slots: int = 1000

    # Not settings: limits that are fixed, or follow from the settings.
    #: Slots of the log that acceptors vote on at once.
    max_slots_in_flight: ClassVar[int] = 16
    #: Size of the commands, and of the reads, that the leader has accepted and not yet executed. Small commands may
    #: exceed it.
    max_queued_bytes: ClassVar[int] = 256 << 20

    @property
    def archives_synchronously(self) -> bool:
        """Whether a call returns only when the archive has it. With ``storage``, the disks protect it instead."""
        return bool(self.archive) and not (self.storage or self.archive_may_lose_calls)

    @property
    def catch_up_page_bytes(self) -> int:
        """How many bytes of the log are sent in one message to a member that is catching up."""
        return min(4 << 20, self.max_frame_bytes // 4)

    @property
    def retransmit_interval_s(self) -> float:
        """The time before an unanswered message is retransmitted."""
        return 2.5 * self.heartbeat_interval_s

    @property
    def max_reply_cache_bytes(self) -> int:
        """The limit on the reply cache: the total size of the unacknowledged results of all processes together."""
        return max(1 << 30, 4 * self.max_unacknowledged_bytes)

    @property
    def max_payload_bytes(self) -> int:
        """The largest command or result. A 64th of a frame is reserved for its envelope (batch, proposal, reply)."""
        return self.max_frame_bytes - (self.max_frame_bytes >> 6)

    def __post_init__(self) -> None:
        """Raise ConfigurationError if a setting is out of range, or inconsistent with another setting."""
        for name in self.__struct_fields__:
            if name.endswith("_s"):
                msgspec.structs.force_setattr(self, name, as_seconds(getattr(self, name)))
        self._check_numbers()
        if self.max_frame_bytes > LARGEST_FRAME_BYTES:
            raise ConfigurationError(
                f"max_frame_bytes={self.max_frame_bytes}: a frame has at most {LARGEST_FRAME_BYTES} bytes."
            )
        if self.placement not in ("SPREAD", "STRICT_SPREAD", "PACK", "STRICT_PACK"):
            raise ConfigurationError(
                f"placement={quoted(self.placement)}: use SPREAD, STRICT_SPREAD, PACK or STRICT_PACK, as in Ray."
            )
        for name, factor, other, consequence in _NOT_BELOW:
            min_s = factor * getattr(self, other)
            if getattr(self, name) < min_s:
                raise ConfigurationError(
                    f"{name}={getattr(self, name)}: must be at least {factor} times {other} ({min_s} s), or "
                    f"{consequence}."
                )

    def _check_numbers(self) -> None:
        """Raise ConfigurationError for a number of members, a duration or a limit that is out of range."""
        for name in ("acceptors", "replicas", "registries"):
            count = getattr(self, name)
            if count < 1:
                raise ConfigurationError(f"{name}={count}: an ensemble needs at least one.")
            if count > MAX_MEMBERS:
                raise ConfigurationError(f"{name}={count}: an ensemble has at most {MAX_MEMBERS}.")
        for name in self.__struct_fields__:
            value = getattr(self, name)
            if isinstance(value, bool):
                continue
            if isinstance(value, float) and not 0 < value < math.inf:
                raise ConfigurationError(f"{name}={value!r}: give a positive number of seconds.")
            if isinstance(value, int) and value < 1:
                raise ConfigurationError(f"{name}={value!r}: give a positive number.")
            if isinstance(value, int) and value > _MAX_INT:
                raise ConfigurationError(f"{name}={value!r}: give a number up to {_MAX_INT}.")


#: The settings that are meant for users.
USER_SETTINGS = tuple(name for name in Config.__struct_fields__ if name not in _TEST_SETTINGS)
