"""Clients that restore the register in place, while others read and write it."""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from concoord_ray.protocol.commands import RestoreObject
from tests.executor.state_machine.log import Log, calling
from tests.sim.register import Register
from tests.sim.workload import Ask, Script, Scripts, creation

#: The number of different backups.
_BACKUPS = 8


def backup_with(value: str) -> RestoreObject:
    """Return the command that replaces the register by one of another ensemble, which has this value."""
    log = Log()
    client = log.open()
    client.ask(creation(Register, "register", False))
    machine = log.machines[0]
    info = machine.objects.find("register")
    assert info is not None
    client.ask(calling(info.object_id, "write", value))
    return replace(machine.export_for_restore(info, "register", "the simulated one"), replaces=True)


#: They are made outside of a run, whose processes would see another state machine's marker.
BACKUPS = {f"backup-{number}": backup_with(f"backup-{number}") for number in range(_BACKUPS)}


class RestoreScripts(Scripts):
    """To the model, a restore is one write. So it must be atomic, take effect once, and leave the id valid."""

    def _uses(self) -> list[tuple[Callable[[str], Script], int]]:
        return [(self._restore, 2), (self._write, 6), (self._count, 1), (self._lock, 1)]

    def _restore(self, name: str) -> Script:
        value = self._rng.choice(list(BACKUPS))
        yield Ask(name, "register", "restore", (value,), BACKUPS[value])
