"""The references from sessions and deadlines into groups.

Sessions and deadlines live outside the groups, and refer to things inside them: a session to its waiters, to the
primitives that it holds and to its grants; a deadline to its alarm or waiter. These are the **inbound references** of a
group, and the things that they refer to are its **targets**. A snapshot stores an inbound reference as the index of its
target in the group's data. While those data are not loaded, a ``Stub`` stands in for each target.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from concoord_ray.protocol.callers import Scope
from concoord_ray.runtime.context import Primitive
from concoord_ray.runtime.safe_repr import identity
from concoord_ray.state_machine.tables.answers import RevocableGrant
from concoord_ray.state_machine.tables.deadlines import Deadlines
from concoord_ray.state_machine.tables.groups import Frozen, Group
from concoord_ray.state_machine.tables.sessions import Session


class InboundReferences(NamedTuple):
    """The parts of the state machine that refer into groups: its sessions, deadlines and grants.

    The waiters, alarms, primitives and grants that they refer to are called *targets*.
    """

    sessions: dict[int, Session]
    timers: Deadlines
    #: Grants of calls that have no answer yet.
    grants: dict[tuple[int, int], list[RevocableGrant]]

    def all(self) -> Iterator[Any]:
        """Yield every waiter, alarm, primitive and grant that is referred to. Some may be yielded more than once."""
        for session in self.sessions.values():
            yield from session.parked.values()
            for held in session.holdings.values():
                yield from held
            for answer in session.answers.values():
                yield from answer.grants
        for grants in self.grants.values():
            yield from grants
        yield from self.timers.live()

    def of(self, group: Group) -> list[Any]:
        """Return the waiters, alarms, primitives and grants of a group that are referred to, without duplicates."""
        targets: list[Any] = []
        if group.frozen is None:
            targets += filter(group.has, self.all())
        else:
            group.frozen.replaced(targets.append)  # Only for its visit of each target.
        return list({identity(target): target for target in targets}.values())

    def replace(self, replace: Callable[[Any], Any]) -> None:
        """Make each inbound reference refer to ``replace(target)`` instead of its target."""
        for session in self.sessions.values():
            session.parked = {seq: replace(waiter) for seq, waiter in session.parked.items()}
            session.holdings = {scope: dict.fromkeys(map(replace, held)) for scope, held in session.holdings.items()}
            for seq, answer in session.answers.items():
                if answer.grants:
                    session.answers[seq] = answer._replace(grants=tuple(map(replace, answer.grants)))
        for grants in self.grants.values():
            grants[:] = map(replace, grants)
        self.timers.reset(map(replace, self.timers.live()))

    def set_aside(self, belongs: Callable[[Any], bool], frozen: Frozen) -> None:
        """Move the references to a group's alarms, held primitives and grants into ``frozen``.

        ``belongs`` selects the group's targets. The group's parked calls must have been answered already.
        """
        frozen.alarms += self.timers.remove(belongs)
        for session in self.sessions.values():
            for scope, held in list(session.holdings.items()):
                for primitive in list(filter(belongs, held)):
                    frozen.holdings.append((scope, primitive))
                    del held[primitive]
                if not held:
                    del session.holdings[scope]
            for seq, answer in session.answers.items():
                if answer.grants and belongs(answer.grants[0]):  # A call reaches only one group.
                    frozen.grants += ((session.id, seq, grant) for grant in answer.grants)
                    session.answers[seq] = answer._replace(grants=())

    def put_back(self, frozen: Frozen) -> list[tuple[Scope, Primitive]]:
        """Undo ``set_aside``. Return (scope, primitive) for each holder that has ended in the meantime."""
        for alarm in frozen.alarms:
            self.timers.set(alarm)
        for session_id, seq, grant in frozen.grants:
            answers = self.sessions[session_id].answers if session_id in self.sessions else {}
            if seq in answers:
                answers[seq] = answers[seq]._replace(grants=(*answers[seq].grants, grant))
        ended = []
        for scope, primitive in frozen.holdings:
            session = self.sessions.get(scope.session)
            # With ``new_ids`` the group is a copy from another state, whose holders are not this one's sessions.
            if session is None or scope.task in session.ended_tasks or frozen.new_ids:
                ended.append((scope, primitive))
            else:
                session.holdings.setdefault(scope, {})[primitive] = None
        return ended
