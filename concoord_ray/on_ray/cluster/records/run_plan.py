"""The identity and settings of a run, and the names that its actors and placement groups have in Ray.

A **run** is an ensemble's lifetime from one start to its stop. For example, an ensemble with storage that is shut down
and restarted from its disks has had two runs. Each run has a random ``run_id``, which is in its record (``gcs``) and in
the names of its actors. So a slow process that is still starting or stopping an earlier run cannot touch a later run.
"""

import hashlib
import secrets

import msgspec
from msgspec.structs import force_setattr

from concoord_ray.config import Config
from concoord_ray.paxos.messages import Role
from concoord_ray.roles.messaging.member_directory import Boot

#: Ray's namespace for every actor and record of every ensemble of a cluster.
NAMESPACE = "concoord"
_TOKEN_BYTES = 8
_SECRET_BYTES = 32


def new_secret() -> bytes:
    """Return the secret for a new ensemble, which every process must prove to know when it connects to a member."""
    return secrets.token_bytes(_SECRET_BYTES)


def restarter_name(name: str) -> str:
    """Return the name of the actor that lives while a process restarts an ensemble."""
    return f"restart of {name}"


def new_run_id() -> str:
    """Return a random id for a new run."""
    return secrets.token_hex(_TOKEN_BYTES)


class Rescued(msgspec.Struct, frozen=True):
    """The location of a directory that may be the only copy of an ensemble's state."""

    host: str
    path: str

    def __str__(self) -> str:
        return f"{self.path} on {self.host}"


class Plan(msgspec.Struct, frozen=True):
    """The identity and settings of a run. They are fixed before its first actor starts."""

    name: str
    ensemble: str
    secret: bytes
    config: Config
    #: Where the run's fencing tokens begin (``protocol.fencing_tokens``). A restart from the disks alone keeps it.
    generation: int = 0
    run_id: str = msgspec.field(default_factory=new_run_id)
    #: The directory with the only copy of the state. Set for a run that a recovery is starting or stopping.
    rescued: Rescued | None = None
    #: The ids of earlier ensembles that a recovery has replaced by this one. Their data may still be on the disks.
    replaced: tuple[str, ...] = ()
    #: The name of the data directories, if that is not the ensemble's id. A run that starts from an archive may keep
    #: the id. It then needs another name, so that it does not mistake an earlier run's data for its own.
    data_name: str = ""
    #: The first of the consecutive runs in this cluster since ``init``. By default, this run.
    first_run_id: str = ""
    #: Whether the ensemble started empty, and not from a recovery or an archive.
    is_first: bool = True

    def __post_init__(self) -> None:
        force_setattr(self, "first_run_id", self.first_run_id or self.run_id)

    def __repr__(self) -> str:
        return f"<plan of run {self.run_id} of {self.name!r} ({self.ensemble})>"  # Without the secret.

    @classmethod
    def of(cls, boot: Boot) -> "Plan":
        """Return the run's identity and settings, taken from a member's start arguments (``Boot``)."""
        return cls(**{name: getattr(boot, name) for name in _IN_BOOT})

    def boot(self, role: Role, index: int) -> Boot:
        """Return the arguments with which a member's process is started."""
        return Boot(role=role, index=index, namespace=NAMESPACE, **{name: getattr(self, name) for name in _IN_BOOT})

    @property
    def clients_id(self) -> str:
        """An id that runs share if their clients carry over from one to the next, with the same secret and gateways."""
        return hashlib.blake2b(self.first_run_id.encode(), key=self.secret, digest_size=_TOKEN_BYTES).hexdigest()

    def shares_clients(self, other: "Plan") -> bool:
        """Return whether clients carry over from this run to ``other``, with their sessions."""
        return (self.first_run_id, self.ensemble) == (other.first_run_id, other.ensemble)

    def actor_name(self, role: Role, index: int | str) -> str:
        """Return the name of a member's or a gateway's actor in Ray."""
        owner_id = self.clients_id if role is Role.GATEWAY else self.run_id  # Gateways outlive a run.
        return f"{self.name}:{self.ensemble}:{owner_id}:{role}:{index}"

    @property
    def reconciler_name(self) -> str:
        """The name of the reconciler's actor in Ray."""
        return self.actor_name(Role.CLIENT, "reconciler")

    def dispatcher_name(self, job: str) -> str:
        """Return the name of a job's dispatcher in Ray. That actor outlives a run."""
        return f"{self.name}:{self.ensemble}:dispatcher:{job}"

    @property
    def saved_in(self) -> dict[str, str]:
        """The arguments with which ``init`` finds this run's state again. Empty if the state is not persistent."""
        return {setting: location for setting in ("storage", "archive") if (location := getattr(self.config, setting))}

    @property
    def controller_name(self) -> str:
        """The name of the archive's controller in Ray. That actor outlives each run of its cluster."""
        return f"{self.name}:{self.first_run_id}:controller"

    @property
    def group_name(self) -> str:
        """The prefix of the names of the run's placement groups."""
        return f"concoord:{self.name}:{self.ensemble}:{self.run_id}"

    def has_actor(self, actor_name: str) -> bool:
        """Return whether an actor name belongs to this run, which may share gateways, dispatchers and controller."""
        prefix = f"{self.name}:{self.ensemble}:"
        is_gateway = actor_name.startswith(prefix) and f":{Role.GATEWAY}:" in actor_name  # Also of an earlier secret.
        is_shared = is_gateway or actor_name.startswith(self.dispatcher_name("")) or actor_name == self.controller_name
        return is_shared or actor_name.startswith(f"{prefix}{self.run_id}:")

    def has_group(self, group_name: str) -> bool:
        """Return whether the name of a placement group belongs to this run."""
        return f"{group_name}:".startswith(f"{self.group_name}:")


#: The fields of a ``Plan`` that every process of the run gets.
_IN_BOOT = set(Plan.__struct_fields__).intersection(Boot.__struct_fields__)
