"""A log for tests of async methods."""

from __future__ import annotations

from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.protocol.applied import Applied
from tests.executor.state_machine.restored import AlwaysRestoredLog


class RebornLog(AlwaysRestoredLog):
    """The first state machine is never restored. The second is restored before every slot, from its own snapshot."""

    def restore(self) -> Applied:
        written = self.machines[1].snapshot()
        self.machines[1] = StateMachine("here")
        self.machines[1].restore(written)
        assert self.machines[1].state.unreadable == {}
        return self.machines[1].take_applied()
