"""Restart a member that started without its data, once the process that had locked the data is gone."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

from concoord_ray.errors import StorageBusy
from concoord_ray.paxos.messages import Member
from concoord_ray.roles.process.fail_stop import exit_broken
from concoord_ray.storage.disk.data_directories import is_locked, locked_by_others

#: How often to check whether another process has unlocked a data directory.
_POLL_INTERVAL_S = 1.0


async def restart_when_unlocked(member: Member, current: Path, has_joined: Callable[[], bool]) -> None:
    """Restart this member if another process unlocks one of the member's data directories.

    The wait ends without a restart once ``has_joined()`` says that the member takes part in the ensemble.

    The member started with the empty directory ``current``, because another process still had its data open
    (``disk.data_directories``). Usually a majority of its peers adds such a member to the view. But if all members
    started without their data, there is no such majority, and they need the data in the directories that were in use.
    """
    busy = await asyncio.to_thread(locked_by_others, current)
    while busy and not has_joined():
        await asyncio.sleep(_POLL_INTERVAL_S)
        free = [directory for directory in busy if not await asyncio.to_thread(is_locked, directory)]
        if free and not has_joined():
            exit_broken(
                member,
                StorageBusy(f"{free[0]} was locked by another process and is free now: start again with it."),
            )
