"""ConCoord's sample objects, for ``concoord object -o bank.Bank``, ``concoord replica`` and ``concoord.object.bank``.

They are plain classes. Executors load this module, so it must not import Ray.
"""

from __future__ import annotations

import math
from bisect import bisect_left, insort_right
from collections.abc import Collection, Hashable
from dataclasses import dataclass, field, replace
from decimal import Decimal
from typing import Any, Generic, Literal, TypeAlias, TypeVar

from typing_extensions import override

from concoord_ray.objects.arguments import as_integer
from concoord_ray.objects.events import Event
from concoord_ray.protocol.callers import Scope
from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.context import current
from concoord_ray.runtime.methods import blocking, readonly

__all__ = [
    "Bank",
    "BinaryTree",
    "JobManager",
    "Log",
    "Membership",
    "MeshMembership",
    "NameserverCoord",
    "Pinger",
    "Stack",
]

V = TypeVar("V")
#: An amount of money. Integers and Decimals stay exact.
Amount: TypeAlias = int | float | Decimal


@stored("Stack")
class Stack(Generic[V]):
    """A last-in, first-out stack. Deviation from ConCoord: ``pop`` returns the item."""

    def __init__(self) -> None:
        self._items: list[V] = []

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._items!r}>"

    def append(self, item: V) -> None:
        """Push an item."""
        self._items.append(item)

    def pop(self) -> V:
        """Remove the last item, and return it. Raises IndexError if there is none."""
        return self._items.pop()

    @readonly
    def get_size(self) -> int:
        """Return the number of items."""
        return len(self._items)

    @readonly
    def get_stack(self) -> list[V]:
        """Return all items, the last pushed at the end."""
        return list(self._items)


@stored("Log")
class Log(Generic[V]):
    """A sample object: a list of values in the order in which they were appended. Only ``write`` removes values."""

    def __init__(self) -> None:
        self._entries: list[V] = []

    def __repr__(self) -> str:
        return f"<{type(self).__name__} with {len(self._entries)} entries>"

    def __str__(self) -> str:
        return " ".join(map(str, self._entries))

    def write(self, entry: V) -> None:
        """Replace the whole list with this one value."""
        self._entries = [entry]

    def append(self, entry: V) -> None:
        """Append a value to the list."""
        self._entries.append(entry)

    @readonly
    def read(self) -> str:
        """Return all values as one string, separated by spaces."""
        return str(self)

    @readonly
    def get_entries(self) -> list[V]:
        """Return all values, the oldest first."""
        return list(self._entries)


@stored("BinaryTree")
class BinaryTree:
    """Items sorted by ``<``, found by binary search. Equal items may be in it several times.

    Raises TypeError for an item that cannot be compared with the others. In ConCoord, callers had to pass the root, and
    the tree itself stayed empty; this class holds the items itself. It keeps them in one sorted list, so the tree is
    always balanced. A tree of linked nodes could grow too deep to be pickled or searched.
    """

    def __init__(self) -> None:
        self._items: list[Any] = []

    def __repr__(self) -> str:
        return f"<{type(self).__name__} with {len(self._items)} items>"

    def insert(self, data: Any) -> None:
        """Add an item."""
        insort_right(self._items, data)

    def add_node(self, data: Any) -> None:
        """Add an item, like ``insert``."""
        self.insert(data)

    @readonly
    def find(self, target: Any) -> bool:
        """Return whether an item is there."""
        return self._index(target) is not None

    def delete(self, target: Any) -> bool:
        """Remove one item that equals ``target``. Return False if there is none."""
        index = self._index(target)
        if index is None:
            return False
        del self._items[index]
        return True

    @readonly
    def get_min(self) -> Any:
        """Return the smallest item. Raises IndexError if there is none."""
        return self._items[0]

    @readonly
    def get_max(self) -> Any:
        """Return the largest item. Raises IndexError if there is none."""
        return self._items[-1]

    @readonly
    def get_depth(self) -> int:
        """Return how many items a search compares at most."""
        return len(self._items).bit_length()

    @readonly
    def get_size(self) -> int:
        """Return the number of items."""
        return len(self._items)

    def _index(self, target: Any) -> int | None:
        index = bisect_left(self._items, target)
        return index if index < len(self._items) and self._items[index] == target else None


@stored("Job")
@dataclass
class Job:
    """A job for a ``JobManager``. Jobs with the same id are equal."""

    name: str = field(compare=False)
    id: Any
    time: Any = field(default=None, compare=False)

    def __str__(self) -> str:
        return f"Job {self.id}: {self.name} @ {self.time}"


@stored("JobManager")
class JobManager:
    """Jobs in the order in which they were scheduled: each a ``Job``, a dict, or any value that ``==`` can compare.

    The manager does not run the jobs. Methods raise ValueError for a job that is not scheduled. ``update`` always
    failed in ConCoord, and works here.
    """

    def __init__(self) -> None:
        self._jobs: list[Any] = []

    def __repr__(self) -> str:
        return f"<{type(self).__name__} with {len(self._jobs)} jobs>"

    def __str__(self) -> str:
        return " ".join(map(str, self._jobs))

    def schedule(self, job: Any) -> None:
        """Add a job."""
        self._jobs.append(job)

    def deschedule(self, job: Any) -> None:
        """Remove a job."""
        self._jobs.remove(job)

    def update(self, job: Any, key: str, value: Any) -> None:
        """Set a field of a scheduled job. Raises TypeError unless the job is a dict, or a dataclass with that field."""
        index = self._jobs.index(job)
        scheduled = self._jobs[index]
        self._jobs[index] = (
            {**scheduled, key: value} if isinstance(scheduled, dict) else replace(scheduled, **{key: value})
        )

    @readonly
    def list_jobs(self) -> list[Any]:
        """Return all jobs."""
        return list(self._jobs)


@stored("Bank")
class Bank:
    """Accounts by number, each with a balance. Methods raise KeyError for an account that is not open.

    This fixes a bug of ConCoord, whose ``debit`` succeeded only if the balance was too low.
    """

    def __init__(self) -> None:
        self._balances: dict[Hashable, Amount] = {}

    def __repr__(self) -> str:
        return f"<{type(self).__name__} with {len(self._balances)} accounts>"

    def __str__(self) -> str:
        return "\n".join(f"Account {number}: balance = ${balance:.2f}" for number, balance in self._balances.items())

    def open(self, accntno: Hashable) -> bool:
        """Open an account with balance zero. Return False, and change nothing, if it is open already."""
        if accntno in self._balances:
            return False
        self._balances[accntno] = 0
        return True

    def close(self, accntno: Hashable) -> bool:
        """Close an account, whatever its balance, and return True."""
        del self._balances[accntno]
        return True

    def deposit(self, accntno: Hashable, amount: Amount) -> Amount:
        """Add an amount to the balance, and return the new balance."""
        # Adding a float to a Decimal raises TypeError.
        balance = self._balances[accntno] + _checked_amount(amount)  # type: ignore[operator]
        self._balances[accntno] = balance
        return balance

    def debit(self, accntno: Hashable, amount: Amount) -> Amount | Literal[False]:
        """Subtract an amount, and return the new balance. Return False, and change nothing, if the balance is too low.

        The new balance may be zero, which equals False: check with ``is False``.
        """
        balance = self._balances[accntno] - _checked_amount(amount)  # type: ignore[operator]
        if balance < 0:
            return False
        self._balances[accntno] = balance
        return balance

    @readonly
    def balance(self, accntno: Hashable) -> Amount:
        """Return the balance of an account."""
        return self._balances[accntno]


def _checked_amount(amount: Amount) -> Amount:
    if not isinstance(amount, (int, float, Decimal)):
        raise TypeError(f"an amount is a number, not {amount!r}")
    if not math.isfinite(amount) or amount < 0:
        raise ValueError(f"an amount must be at least 0, not {amount!r}")
    return amount


# Membership objects.


@stored("Membership")
class Membership:
    """A set of the application's own members, such as worker names. Each stays until it is removed.

    For members that leave when their process ends, use ``Pinger``.
    """

    def __init__(self) -> None:
        self._members: dict[Hashable, None] = {}

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {len(self._members)}>"

    def __str__(self) -> str:
        return " ".join(map(str, self._members))

    def add(self, member: Hashable) -> None:
        """Add a member, unless it is one already."""
        self._members[member] = None

    def remove(self, member: Hashable) -> None:
        """Remove a member. Raises KeyError if it is not one."""
        del self._members[member]

    @readonly
    def get_members(self) -> set[Hashable]:
        """Return all members."""
        return set(self._members)


@stored("Presence")
class _Presence(Event):
    """A set of values, each of which lasts as long as the process or Ray task that added it. Changes wake waiters."""

    def __init__(self) -> None:
        super().__init__()
        self.members: dict[Hashable, Scope] = {}

    def changed(self) -> None:
        """Wake all waiting calls. Later ones wait for the next change."""
        self.set()
        self.clear()

    def add(self, member: Hashable) -> None:
        """Add a member until the caller's process or Ray task ends. If it is added again, the last caller counts."""
        call = current()
        before = self.members.get(member)
        self.members[member] = call.owner.scope
        call.effects.record_holder(call.owner.scope, self)
        self._leave(before)
        if before is None:
            self.changed()

    def remove(self, member: Hashable) -> None:
        """Remove a member."""
        self._leave(self.members.pop(member))
        self.changed()

    def _leave(self, scope: Scope | None) -> None:
        if scope is not None and scope not in self.members.values():
            current().effects.remove_holder(scope, self)

    @override
    def _release_scope(self, scope: Scope) -> None:
        """Remove the members that were added in ``scope``, which has ended."""
        self.members = {member: its_scope for member, its_scope in self.members.items() if its_scope != scope}
        self.changed()


@stored("Pinger")
class Pinger:
    """A set of live members, such as worker names. Each is removed when the process or Ray task that added it ends.

    The member is removed at once if the ensemble notices that end, and otherwise within ``session_ttl_s``. ConCoord's
    ``Pinger`` sent messages to the members; this class relies on sessions instead, as locks do.
    """

    def __init__(self) -> None:
        self._presence = _Presence()

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {len(self._presence.members)}>"

    def __str__(self) -> str:
        return " ".join(map(str, self._presence.members))

    def add(self, member: Hashable) -> None:
        """Add a member for as long as the caller lives. If several processes add it, only the last one counts."""
        self._presence.add(member)

    def remove(self, member: Hashable) -> None:
        """Remove a member. Raises KeyError if it is not one."""
        self._presence.remove(member)

    @readonly
    def get_members(self) -> set[Hashable]:
        """Return all members."""
        return set(self._presence.members)

    @blocking
    def wait(self, known: Collection[Hashable] | None = None, timeout: float | None = None) -> bool:
        """Wait until a member joins or leaves, or the members differ from ``known``. Return True.

        Return False after ``timeout`` seconds. To miss no change, pass the last result of ``get_members`` as ``known``.
        """
        if known is not None and set(known) != self._presence.members.keys():
            return True
        return self._presence.wait(timeout=timeout)


@stored("MeshGroup")
class _MeshGroup(_Presence):
    """One group of a ``MeshMembership``."""

    def __init__(self, minsize: int) -> None:
        super().__init__()
        self.minsize = as_integer(minsize, "minsize")
        self.epoch = 1
        #: The sessions that have reported a member as dead, by member.
        self.suspecting: dict[Hashable, dict[int, None]] = {}

    def __str__(self) -> str:
        return f"Epoch: {self.epoch} Minimum Size: {self.minsize} Members: {' '.join(map(str, self.members))}"

    @override
    def changed(self) -> None:
        """Begin the next epoch, and forget the reports of failures."""
        self.epoch += 1
        self.suspecting = {}
        super().changed()


@stored("MeshMembership")
class MeshMembership:
    """Named sets ("groups") of application nodes that watch each other. Each has an epoch that counts its changes.

    In this class, the words group, member, node and epoch have ConCoord's meanings, and do not refer to the ensemble.

    A member is removed when the process or Ray task that added it ends, as with ``Pinger``. It is removed earlier if
    enough processes report it as dead: at least half as many as the group has members. Methods raise KeyError for an
    unknown group. Two bugs of ConCoord are fixed: one process's reports could count twice, and removing a reported
    member failed.
    """

    def __init__(self) -> None:
        self._groups: dict[Hashable, _MeshGroup] = {}

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {len(self._groups)} groups>"

    def __str__(self) -> str:
        return "\n".join(f"{name}: {group}" for name, group in self._groups.items())

    def add_group(self, gname: Hashable, minsize: int) -> None:
        """Create a group, unless it exists. ``minsize`` is only information for readers: nothing depends on it."""
        if gname not in self._groups:
            self._groups[gname] = _MeshGroup(minsize)

    def remove_group(self, gname: Hashable) -> None:
        """Remove a group, and wake the calls that wait for a change of it."""
        group = self._groups.pop(gname)
        for member in list(group.members):
            group.remove(member)
        group.changed()

    @readonly
    def get_group_members(self, gname: Hashable) -> list[Hashable]:
        """Return the members of a group."""
        return list(self._groups[gname].members)

    @readonly
    def get_group_epoch(self, gname: Hashable) -> int:
        """Return the epoch of a group, which starts at 1."""
        return self._groups[gname].epoch

    @readonly
    def get_group_state(self, gname: Hashable) -> tuple[list[Hashable], int]:
        """Return the members of a group, and its epoch."""
        return self._state(gname)

    @readonly
    def check_member(self, gname: Hashable, node: Hashable) -> tuple[bool, int]:
        """Return whether a node is a member of a group, and the group's epoch."""
        group = self._groups[gname]
        return node in group.members, group.epoch

    def approve_join(self, gname: Hashable, node: Hashable, epochno: int) -> tuple[bool, int]:
        """Add ``node`` if the group is in epoch ``epochno``. Return whether it was added, and the current epoch.

        The member stays for as long as the caller lives. If another process then adds the same node, the member stays
        for as long as that process lives instead.
        """
        group = self._groups[gname]
        if group.epoch != epochno:
            return False, group.epoch
        group.add(node)
        return True, group.epoch

    def notify_failure(self, gname: Hashable, epoch: int, failednode: Hashable) -> tuple[list[Hashable], int]:
        """Vote that ``failednode`` is dead. Return the members of the application's group ``gname``, and its epoch.

        The node is removed once half as many processes as the group has members have voted, each counting once. The
        epoch counts the group's changes, so a vote for another ``epoch`` is stale, and is ignored. Otherwise, raises
        KeyError if the group has no such member.
        """
        group = self._groups[gname]
        if group.epoch == epoch:
            if failednode not in group.members:
                raise KeyError(failednode)
            suspecting = group.suspecting.setdefault(failednode, {})
            suspecting[current().session] = None
            if 2 * len(suspecting) >= len(group.members):
                group.remove(failednode)
        return self._state(gname)

    @blocking
    def wait(self, gname: Hashable, epoch: int | None = None, timeout: float | None = None) -> bool:
        """Wait until a group changes, or is not in ``epoch``. Return True, or False after ``timeout`` seconds."""
        group = self._groups[gname]
        if epoch not in (None, group.epoch):
            return True
        return group.wait(timeout=timeout)

    def _state(self, gname: Hashable) -> tuple[list[Hashable], int]:
        group = self._groups[gname]
        return list(group.members), group.epoch


@stored("NameserverCoord")
class NameserverCoord:
    """A sample object from ConCoord: for each DNS subdomain, the sets of its nodes (any hashable values) by node type.

    ``domain`` is appended to subdomains that do not end in it. ConCoord had a hard-coded domain instead. Names are
    compared as in DNS: in lower case, with or without a dot at the end.
    """

    def __init__(self, domain: str = "") -> None:
        self._domain = _normal(domain)
        self._nodes: dict[str, dict[Any, set[Hashable]]] = {}

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {len(self._nodes)} subdomains>"

    def __str__(self) -> str:
        return "\n".join(
            f"{domain}: {kind} {' '.join(sorted(map(str, nodes)))}"
            for domain, kinds in self._nodes.items()
            for kind, nodes in kinds.items()
        )

    def addnodetosubdomain(self, subdomain: str, nodetype: Hashable, node: Hashable) -> None:
        """Add a node, and the subdomain if it is new."""
        self._nodes.setdefault(self._full(subdomain), {}).setdefault(nodetype, set()).add(node)

    def delnodefromsubdomain(self, subdomain: str, nodetype: Hashable, node: Hashable) -> bool:
        """Remove a node, and return whether it was there."""
        kinds = self._nodes.get(self._full(subdomain), {})
        nodes = kinds.get(nodetype, set())
        if node not in nodes:
            return False
        nodes.remove(node)
        if not nodes:
            del kinds[nodetype]
        return True

    def delsubdomain(self, subdomain: str) -> bool:
        """Remove a subdomain with its nodes, and return whether it was there."""
        return self._nodes.pop(self._full(subdomain), None) is not None

    def updatesubdomain(self, subdomain: str, nodes: dict[Any, Collection[Hashable]]) -> None:
        """Replace all nodes of a subdomain. ``nodes`` maps each type to a collection of nodes."""
        self._nodes[self._full(subdomain)] = {kind: set(of_kind) for kind, of_kind in nodes.items() if of_kind}

    @readonly
    def getnodes(self, subdomain: str) -> dict[Any, set[Hashable]]:
        """Return the nodes of a subdomain, by type. Raises KeyError if there is no such subdomain."""
        return self._nodes[self._full(subdomain)]

    @readonly
    def getsubdomains(self) -> list[str]:
        """Return the first part of each subdomain's name."""
        return [domain.partition(".")[0] for domain in self._nodes]

    @readonly
    def getdomains(self) -> list[str]:
        """Return the full name of each subdomain."""
        return list(self._nodes)

    def _full(self, subdomain: str) -> str:
        name = _normal(subdomain)
        is_full = not self._domain or name == self._domain or name.endswith(f".{self._domain}")
        return name if is_full else f"{name}.{self._domain}"


def _normal(name: str) -> str:
    return name.lower().rstrip(".")
