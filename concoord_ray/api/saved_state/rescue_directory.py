"""Keep a recovery's state safe on this machine's disk while no ensemble holds it.

``recover`` stops the old ensemble, and until the new one runs, its state may exist only in this process. So the state
is first written to a rescue directory. Every later error names it, and until the new ensemble runs, the ``Plan``
records of both ensembles name it too (``Plan.rescued``).
"""

from __future__ import annotations

import logging
import shutil
import socket
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from concoord_ray.errors import ConfigurationError
from concoord_ray.errors.advice import advise
from concoord_ray.on_ray.cluster.records.run_plan import Plan, Rescued
from concoord_ray.paxos.messages import Role
from concoord_ray.protocol.log_segments import Segment
from concoord_ray.protocol.saved_state import SavedState
from concoord_ray.storage.disk.decided_log_files import LogFiles
from concoord_ray.storage.disk.durable_writes import make_directory, wrap_os_errors
from concoord_ray.storage.disk.snapshot_files import snapshot_path
from concoord_ray.storage.disk.snapshot_format import write_file

logger = logging.getLogger(__name__)


def rescue(old: Plan, saved: SavedState) -> Rescued:
    """Write ``saved`` to a rescue directory before ``old`` stops, as replica files that a later ``recover`` reads."""
    storage = Path(old.config.storage) if old.config.storage else None
    with wrap_os_errors(storage or Path(tempfile.gettempdir())):
        if storage is not None and storage.is_dir():
            make_directory(storage / old.name)
            directory = tempfile.mkdtemp(prefix="recovery-", dir=storage / old.name)
        else:  # There is no ``storage``, or this machine does not have that directory.
            directory = tempfile.mkdtemp(prefix="concoord-recovery-")
    path = Path(directory, f"{Role.REPLICA}-rescued")  # ``source=`` recognizes a replica's directory by this prefix.
    make_directory(path)
    log = LogFiles(path)
    slot = saved.first_slot
    if saved.snapshot:
        write_file(snapshot_path(path, slot), saved.snapshot, ensemble=old.ensemble, slot=slot)
    log.append(Segment(saved.ensemble, slot, saved.values))  # The log that follows the snapshot.
    log.sync()
    return Rescued(socket.gethostname(), str(path))


@contextmanager
def naming_rescue_directory(plan: Plan) -> Iterator[None]:
    """Add the plan's rescue directory, if any, to errors from the block. Delete the directory if the block succeeds."""
    try:
        yield
    except BaseException as error:
        if plan.rescued is None:
            raise
        advice = f"The recovered state is kept in {plan.rescued}: call {advise('recover', plan.name)} again."
        if not isinstance(error, Exception):  # Ctrl-C must stay a KeyboardInterrupt.
            logger.critical("the recovery of %r was interrupted. %s", plan.name, advice)
            raise
        raise ConfigurationError(f"{error} {advice}") from error
    if plan.rescued is not None:
        discard_rescued(plan.rescued)


def discard_rescued(rescued: Rescued) -> None:
    """Delete a rescue directory."""
    try:
        shutil.rmtree(Path(rescued.path).parent)
    except OSError as error:
        logger.warning("%s is not needed any more, and could not be deleted: %s", rescued, error)
