"""``concoord replica`` and ``concoord acceptor``: run a member of an ensemble in the foreground.

Options, the port, the address of ``-b`` and the token are checked before anything is started. The port is bound first,
so proxies and other terminals can connect before the ensemble is ready, and wait for it.

Once the member is ready, the main thread only waits for a signal, so that Ctrl-C works whatever state Ray is in.

A **terminal** is a process that runs one of these commands. Ray runs the members; a terminal only changes their number:

- A terminal that joins takes over a member of its role that has no terminal: the ensemble's first member, or a member
  whose terminal was killed. If there is no such member, the terminal adds one on its own node.
- A terminal that leaves removes a member, unless it is the only one of its role. The last terminal stops the ensemble.
- A resize always removes the member with the highest index. If that is not the leaving terminal's member, the terminal
  that loses its member takes over the leaving terminal's member.
"""

from __future__ import annotations

import argparse
import contextlib
import enum
import errno
import fcntl
import functools
import ipaddress
import logging
import math
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
import warnings
from collections.abc import Iterator
from pathlib import Path
from queue import SimpleQueue
from types import FrameType
from typing import Any

import ray
from ray.util.placement_group import PlacementGroup, placement_group

from concoord_ray import objects
from concoord_ray.api import ensemble, shipped
from concoord_ray.api.decorator import replicated
from concoord_ray.api.ensemble import shutdown
from concoord_ray.api.health import gather_status
from concoord_ray.api.names import check_name
from concoord_ray.api.resizing import resize
from concoord_ray.classic.addresses import DEFAULT_PORT
from concoord_ray.classic.endpoints import Listing
from concoord_ray.classic.join_ticket import TOKEN_VARIABLE, Endpoint, Ticket, fetch_ticket, known_token
from concoord_ray.classic.private_files import create_token, private_directory
from concoord_ray.classic.user_classes import load_class
from concoord_ray.client_on_ray.ensemble_connection import EnsembleConnection, ask, connection_to
from concoord_ray.client_on_ray.ray_connection import connect, find_cluster
from concoord_ray.cluster import gcs, member_requests, placement_groups, ray_nodes
from concoord_ray.cluster.gcs import Phase
from concoord_ray.cluster.run_plan import Plan
from concoord_ray.cluster.settings import config_of
from concoord_ray.config import Config
from concoord_ray.errors import (
    CallTimeout,
    ConcoordError,
    ConfigurationError,
    NoSuchObject,
    NotDeterministic,
    QuorumLost,
)
from concoord_ray.logs import DEFAULT_PORT as LOG_PORT
from concoord_ray.logs import LogPosition
from concoord_ray.net.handshake import Address
from concoord_ray.paxos.messages import Role, ordinal_of
from concoord_ray.protocol.commands import Lookup, ObjectInfo
from concoord_ray.runtime.safe_repr import read_signature

_LOG_FORMAT = "%(asctime)s %(levelname)s %(message)s"
#: How many ports to try if ``-p`` is not given.
_PORTS = 50
#: The first port that each role tries. Acceptors start higher, so that 14001, 14002, ... stay free for more replicas.
_FIRST_PORTS = {Role.REPLICA: DEFAULT_PORT, Role.ACCEPTOR: DEFAULT_PORT + 100}
#: Timeouts for finding the ensemble at the address of ``-b``. The first applies while nothing answers there, since its
#: terminal may have been started just now. The second applies while that terminal starts Ray and the ensemble.
_FIND_TIMEOUT_S = 8.0
_START_TIMEOUT_S = 180.0
_JOIN_TIMEOUT_S = 120.0
_LEAVE_TIMEOUT_S = 15.0
#: The interval at which a terminal fetches its member's log, and looks for changes of the ensemble.
_LOOK_INTERVAL_S = 0.5
#: A signal this soon after another counts as the same one, since shells and wrappers repeat signals.
_REPEATED_S = 1.0
_RAY_PORT = 6379

_LOOK_AGAIN_S = 0.05
#: Prefixes of lock names. A terminal holds a "terminal" lock for its member, and the "turn" lock while it joins or
#: leaves.
_MEMBER, _TURN = "terminal", "turn"
#: The smallest bundle of resources that Ray accepts for a placement group.
_SMALLEST_BUNDLE = {"memory": 1.0}


def add_parser(subparsers: Any, anywhere: argparse.ArgumentParser) -> None:
    """Add both subcommands."""
    replica = subparsers.add_parser(
        "replica",
        parents=[anywhere],
        help="run a replica of an object in this terminal",
        description="Run a replica of an object in this terminal, and show its log; Ctrl-C takes it out again. Without "
        "-b it founds an ensemble of one replica and one acceptor, with the name of the object, and starts Ray if no "
        "cluster of yours runs on this machine. The last terminal that leaves stops the ensemble. A member whose "
        "terminal is killed lives on: the next terminal takes it over.",
    )
    replica.add_argument(
        "-o",
        "--objectname",
        metavar="MODULE.CLASS",
        help="the object, such as semaphore.Semaphore: in this directory, or one that comes with the package",
    )
    acceptor = subparsers.add_parser(
        "acceptor",
        parents=[anywhere],
        help="run an acceptor of an ensemble in this terminal",
        description="Run an acceptor in this terminal, and show its log; Ctrl-C takes it out again. The first one "
        "takes over the acceptor that the ensemble was founded with, later ones add one each. A minority of them may "
        "die. The last terminal that leaves stops the ensemble.",
    )
    acceptor.set_defaults(objectname=None)
    for parser, role in ((replica, Role.REPLICA), (acceptor, Role.ACCEPTOR)):
        parser.set_defaults(run=functools.partial(run, role))
        _add_options(parser, _FIRST_PORTS[role])


def _add_options(parser: argparse.ArgumentParser, first_port: int) -> None:
    parser.set_defaults(first_port=first_port)
    parser.add_argument(
        "-b",
        "--boot",
        metavar="HOST:PORT",
        help="join the ensemble that has a terminal there; several with commas between them, or a domain",
    )
    parser.add_argument(
        "-w",
        "--writetodisk",
        metavar="DIRECTORY",
        help="keep everything on disk, in this directory of each node, and go on from what is there",
    )
    parser.add_argument(
        "-a",
        "--addr",
        metavar="HOST",
        default="127.0.0.1",
        help="where proxies and other terminals find this one; default: %(default)s",
    )
    parser.add_argument("-p", "--port", type=int, help=f"the same; default: the first free one from {first_port} on")
    parser.add_argument(
        "-l", "--logger", metavar="HOST:PORT", default="", help="send the log to a 'concoord logdaemon', too"
    )
    parser.add_argument("-d", "--debug", action="store_true", help="show each vote and each executed slot, too")
    parser.add_argument(
        "-t",
        "--token",
        help="what proxies and other terminals have to know; default: $CONCOORD_TOKEN, or else a random one in "
        "~/.concoord/token. Shells keep a history: better use these",
    )


def run(role: Role, options: argparse.Namespace) -> int:
    """Start or join an ensemble, show the member's log messages until Ctrl-C, and then leave the ensemble."""
    if options.boot is None and role is Role.ACCEPTOR:
        raise ConfigurationError("Say which ensemble to join: -b HOST:PORT, as a 'concoord replica' prints it.")
    if options.boot is None and options.objectname is None:
        raise ConfigurationError("Say which object: -o module.Class, or which ensemble to join: -b HOST:PORT")
    logging.basicConfig(format=_LOG_FORMAT)
    options.token = known_token(options.token)
    os.environ.pop(TOKEN_VARIABLE, None)  # A Ray that is started here must not inherit the token.
    with warnings.catch_warnings():
        warnings.showwarning = lambda message, *_: say(f"Warning: {message}")  # Omit the file name and line number.
        try:
            return _run(role, options)
        except ray.exceptions.RayError as error:
            raise ConcoordError(f"Ray: {_first_line(error)}") from error


def _run(role: Role, options: argparse.Namespace) -> int:
    if options.logger:
        Address.parse(options.logger, LOG_PORT)
    cls = None
    found = None
    if options.boot is None:
        cls = _load_replicated(options.objectname)
    else:
        found = fetch_ticket(
            options.boot, token=options.token, timeout_s=_FIND_TIMEOUT_S, starting_timeout_s=_START_TIMEOUT_S
        )
        _check_object(options, found)
        _check_storage(options, found.boot.name, found.boot.config)
    ending = _Ending()
    tickets = _Tickets(options)
    with contextlib.closing(tickets.endpoint):
        if found is None:
            connect_or_start(options.address)
        else:
            connect(found.ray_address)
        ray_nodes.check_is_in_cluster()
        ending.catch()  # Again, since Ray has installed its own signal handlers.
        plan = _start_ensemble(options) if found is None else _find_ensemble(found)
        with _membership(plan, role, may_add=found is not None) as terminal:
            log = _MemberLog(terminal, options)
            try:
                log.show()  # Before any call is served, so that -d shows them all.
            except (ValueError, ray.exceptions.RayError) as error:
                say(f"The log of {role} {terminal.index} is shown once it answers ({type(error).__name__}).")
            if cls is not None:
                _create_object(cls, options.objectname)
            tickets.offer(plan.name, options.objectname if found is None else found.object_name)
            with _watch(terminal, tickets, log, ending):
                member = f"A spare {role}" if terminal.is_standing_by else f"{role} {terminal.index}"
                reason = ending.wait(f"{member} of {plan.name} is ready, at {tickets.address}. Ctrl-C leaves.")
    if reason:
        raise ConcoordError(reason)
    return 0


# Checks before anything is started.


def _load_replicated(name: str) -> Any:
    """Load a class and make it replicated. Raises ConfigurationError if its constructor needs arguments."""
    cls = load_class(name)
    check_name(name)
    try:
        read_signature(cls).bind()
    except TypeError as error:
        raise ConfigurationError(
            f"{name}() cannot be created: {error}. Give its arguments defaults; a proxy's __concoordinit__(...) "
            f"recreates the object with other arguments."
        ) from error
    except ValueError:  # Without a signature, the constructor itself reports wrong arguments.
        pass
    if getattr(objects, cls.__name__, None) is cls:
        return getattr(shipped, cls.__name__)
    try:
        return cls if hasattr(cls, "__wrapped__") else replicated(cls)
    except NotDeterministic as error:
        raise ConfigurationError(" ".join(str(error).splitlines())) from error


def _check_object(options: argparse.Namespace, found: Ticket) -> None:
    """Raise ConfigurationError if the ensemble at ``-b`` serves a different object from the one that ``-o`` names."""
    if options.objectname and found.object_name and options.objectname != found.object_name:
        raise ConfigurationError(
            f"The ensemble at {options.boot} has {found.object_name}, not {options.objectname}. To start a new "
            f"ensemble for it, omit -b."
        )


def _check_storage(options: argparse.Namespace, name: str, config: Config) -> None:
    """Raise ConfigurationError if ``-w`` names a directory that is not the running ensemble's ``storage``."""
    storage = config.storage
    if options.writetodisk and config_of(storage=options.writetodisk).storage != storage:
        raise ConfigurationError(
            f"{name} runs already, and keeps its data {f'in {storage}' if storage else 'only while its nodes run'}, "
            f"as its first terminal has decided. Omit -w."
        )


# Joining and leaving.


def _start_ensemble(options: argparse.Namespace) -> Plan:
    """Start the ensemble named after the object. Attach to it if it still runs, as after its terminals were killed."""
    name = options.objectname
    if (running := gcs.find_plan(name)) is not None:
        _check_storage(options, name, running.config)
    defaults = {"replicas": 1, "acceptors": 1, "registries": 1, "log_to": options.logger}
    ensemble.start_or_attach(name, {"storage": options.writetodisk}, defaults, _JOIN_TIMEOUT_S)
    plan = gcs.find_plan(name)
    if plan is None:
        raise ConcoordError(f"{name} was stopped while it was starting.")
    return plan


def _find_ensemble(found: Ticket) -> Plan:
    plan = gcs.find_plan(found.boot.name)
    if plan is None or plan.ensemble != found.boot.ensemble:
        raise ConcoordError(f"{found.boot.name} was stopped just now.")
    return plan


def _create_object(cls: Any, name: str) -> None:
    try:
        cls.options(name=name, ensemble=name, get_if_exists=True).remote()
    except ConcoordError:
        raise
    except Exception as error:  # An error of the class's constructor.
        raise ConfigurationError(f"{name}() cannot be created: {type(error).__name__}: {_first_line(error)}") from error


@contextlib.contextmanager
def _membership(plan: Plan, role: Role, *, may_add: bool) -> Iterator[Terminal]:
    """Join the ensemble, and leave it at the end, whatever happens."""
    terminal = Terminal(plan, role)
    if not terminal.join(_JOIN_TIMEOUT_S, may_add=may_add):
        raise ConfigurationError(
            f"{plan.name} runs already, and each {role} of it has a terminal. To add another, give the address of one: "
            f"-b HOST:PORT"
        )
    try:
        yield terminal
    finally:
        _leave(terminal)


def _leave(terminal: Terminal) -> None:
    name = terminal.plan.name
    member = f"{terminal.role} {terminal.index}"
    try:
        outcome = terminal.leave(_LEAVE_TIMEOUT_S)
    except ConcoordError as error:
        say(f"{member} stays in {name}: {error} To stop all of it: concoord shutdown --name {name}")
        return
    if outcome is LeaveOutcome.SHRUNK:
        count = terminal.count
        say(f"Left {name}, which has {count} {terminal.role}{'s' if count > 1 else ''} now.")
    elif outcome is LeaveOutcome.KEPT:
        say(f"{member} stays in {name}, since it is the only one, until the last terminal leaves.")
    elif outcome is LeaveOutcome.STOPPED:
        storage = terminal.plan.config.storage
        say(f"{name} is stopped: this was its last terminal.{f' Its data are in {storage}.' if storage else ''}")


# While the member runs.


class _Tickets:
    """This command's ``Endpoint``. Once the ensemble is ready, it serves the ``Ticket``s that clients connect with."""

    def __init__(self, options: argparse.Namespace) -> None:
        self._offered: tuple[EnsembleConnection, ObjectInfo | None] | None = None
        ports = range(options.first_port, options.first_port + _PORTS) if options.port is None else [options.port]
        for port in ports:
            try:
                self.endpoint = Endpoint(options.addr, port, self._make, token=options.token)
                break
            except ConfigurationError as error:
                is_busy = isinstance(error.__cause__, OSError) and error.__cause__.errno == errno.EADDRINUSE
                if not is_busy or port == ports[-1]:
                    raise
        self.address = Address(*self.endpoint.address)
        self.object_name = ""

    def offer(self, name: str, object_name: str) -> None:
        """Look up the ensemble ``name`` and its object ``object_name``, and serve ``Ticket``s for them from now on."""
        connection = connection_to(name)
        info = None
        if object_name:
            with contextlib.suppress(NoSuchObject):  # The object was deleted, and may be created again.
                connection, info = ask(name, Lookup(object_name))
        self.object_name = object_name
        self._offered = connection, info

    def renew(self) -> None:
        """Look up the ensemble and the object again, since a recovery or a deletion may have replaced either."""
        if self._offered is not None:
            self.offer(self._offered[0].plan.name, self.object_name)

    def _make(self) -> Ticket:
        if self._offered is None:
            raise QuorumLost("it is starting")
        connection, info = self._offered
        return Ticket(
            connection.client.tracker.messenger.boot,
            connection.client.directory,
            self.object_name,
            info,
            str(ray.get_runtime_context().gcs_address),
        )


class _MemberLog:
    """The log of a terminal's member. Its lines come through Ray, so the terminal needs no port for them."""

    def __init__(self, terminal: Terminal, options: argparse.Namespace) -> None:
        self._terminal = terminal
        self._level = "DEBUG" if options.debug else "INFO"
        self._daemon: str = options.logger
        self._position = LogPosition()
        self._formatter = logging.Formatter(_LOG_FORMAT)

    def show(self) -> None:
        """Print the member's new log lines.

        With ``-l``, also ask the member to send its log to that daemon. The request is repeated each time, since a
        member forgets it when it restarts.

        Raises ``RayError`` if the member does not answer, ValueError if there is no such member.
        """
        plan = self._terminal.plan
        ordinal = self._terminal.index
        if ordinal is None:
            return
        member = self._terminal.role, gcs.find_layout(plan).newest[ordinal]
        if self._daemon:
            member_requests.send_log(plan, member, self._daemon, self._level)
        excerpt = member_requests.read_log(plan, member, self._position, self._level)
        self._position = excerpt.end
        for record in excerpt.records():
            say(self._formatter.format(record))


@contextlib.contextmanager
def _watch(terminal: Terminal, tickets: _Tickets, log: _MemberLog, ending: _Ending) -> Iterator[None]:
    """Show the member's log in the background, and keep this terminal's address in ``Endpoints``, within the block.

    After a restart, recovery or resize, the terminal takes over another member if need be, and renews its ``tickets``.
    If no member is left for the terminal, ``ending.end`` is called.
    """
    name = terminal.plan.name
    here = str(ray.util.get_node_ip_address())  # type: ignore[no-untyped-call]
    is_over = threading.Event()

    def look() -> None:
        shown = terminal.index
        if not terminal.follow(_LEAVE_TIMEOUT_S):
            is_over.set()
            ending.end(f"{name} was stopped, or made smaller, by somebody else.")
        elif terminal.is_standing_by:
            if shown is not None:
                say(f"{name} has moved to another cluster. Proxies still find it through this terminal.")
            tickets.renew()
        elif terminal.index is not None:
            if terminal.index != shown:
                what = f"{name} runs in this cluster now" if shown is None else f"{terminal.role} {shown} has left"
                say(f"{what}. This terminal goes on with {terminal.role} {terminal.index}.")
            log.show()
            tickets.renew()

    def keep_looking() -> None:
        last_fault = ""
        while not is_over.is_set():
            fault = ""
            try:
                look()
            except ConcoordError as error:
                fault = str(error)
            except Exception as error:  # Ray raises various errors while the member restarts, or GCS is away.
                fault = f"{terminal.role} {terminal.index} of {name} does not answer ({type(error).__name__})."
            if fault != last_fault and not is_over.is_set():
                say(fault or f"{terminal.role} {terminal.index} of {name} answers again.")
            last_fault = fault
            is_over.wait(_LOOK_INTERVAL_S)

    host, port = tickets.address
    dialable = here if ipaddress.ip_address(host).is_unspecified else host
    listing = Listing(lambda: connection_to(name).client, dialable, port, tickets.object_name)
    threading.Thread(target=keep_looking, name="concoord-terminal", daemon=True).start()
    try:
        yield
    finally:
        is_over.set()
        listing.close()


class _Ending:
    """Waits for Ctrl-C, SIGTERM, the end of the terminal (SIGHUP), or another reason to leave.

    Before and after that wait, a signal raises KeyboardInterrupt, unless it comes within ``_REPEATED_S`` of the
    previous signal.
    """

    def __init__(self) -> None:
        self._reasons: SimpleQueue[str] = SimpleQueue()  # Other kinds of queue are unsafe in a signal handler.
        self._is_waiting = False
        self._heard_at_s = -math.inf
        self.catch()

    def catch(self) -> None:
        """Install handlers for SIGINT, SIGTERM and SIGHUP. Ignored signals, as under ``nohup``, stay ignored."""
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            if signal.getsignal(number) is not signal.SIG_IGN:
                signal.signal(number, self._hear)

    def end(self, reason: str = "") -> None:
        """Make ``wait`` return ``reason``."""
        self._reasons.put(reason)

    def wait(self, prompt: str) -> str:
        """Print ``prompt``, and block. Return the reason that ``end`` is given, or "" if a signal comes first."""
        self._is_waiting = True  # First, since a script may answer the prompt at once.
        say(prompt)
        reason = self._reasons.get()
        self._is_waiting = False
        return reason

    def _hear(self, number: int, _: FrameType | None) -> None:
        now_s = time.monotonic()
        is_repeated = now_s - self._heard_at_s < _REPEATED_S
        if not is_repeated:
            self._heard_at_s = now_s
        if number == signal.SIGHUP:
            _be_silent()
        if self._is_waiting:
            self.end()
        elif not is_repeated:
            raise KeyboardInterrupt


def _first_line(error: Exception) -> str:
    return next(iter(str(error).splitlines()), type(error).__name__)


def say(text: str) -> None:
    """Print a line. If the output is closed, discard all further output."""
    try:
        print(text, flush=True)
    except OSError:  # The terminal was closed, or the reader of a pipe has gone.
        _be_silent()


def _be_silent() -> None:
    """Discard everything that is printed from now on."""
    with contextlib.suppress(OSError):
        nowhere = os.open(os.devnull, os.O_WRONLY)
        os.dup2(nowhere, 1)
        os.dup2(nowhere, 2)


# Which terminal has which member.


class LeaveOutcome(enum.Enum):
    """The state of the ensemble after a terminal has left."""

    SHRUNK = "one member of the role is gone"
    KEPT = "the only member of the role stays, for other terminals"
    STOPPED = "the last terminal has stopped it"
    GONE = "it had been stopped before, or runs in another cluster"


class Terminal:
    """Assigns a member to this terminal, a ``concoord replica`` or ``concoord acceptor`` process. Thread-safe.

    A terminal holds a lock for its member. It also holds the "turn" lock while it joins or leaves, so terminals do that
    one at a time. A terminal that leaves releases its member's lock before it waits for the turn lock. So if several
    leave together, the last one finds no other terminal, and stops the ensemble.

    The locks are placement groups. Ray lets only one placement group have a given name, and removes a placement group
    when the process that made it has ended in any way. Names are unique within a Ray namespace, so every terminal must
    use ``records.NAMESPACE``.
    """

    def __init__(self, plan: Plan, role: Role) -> None:
        """``role`` is ACCEPTOR or REPLICA."""
        self.plan = plan
        self.role = role
        #: The position of this terminal's member: 2 for the index 2 or 102. None before ``join`` and after ``leave``.
        self.index: int | None = None
        #: Whether the ensemble runs in another cluster. The terminal then has no member, and only serves tickets.
        self.is_standing_by = False
        self._group: PlacementGroup | None = None
        self._lock = threading.Lock()

    @property
    def count(self) -> int:
        """The number of members in the ensemble that have this terminal's role."""
        size = gcs.find_layout(self.plan).size
        return size.replicas if self.role is Role.REPLICA else size.acceptors

    def join(self, timeout_s: float, *, may_add: bool = True) -> bool:
        """Take over a member that has no terminal, or else add a member. Return whether this terminal has a member now.

        The result is False only if every member of the role has a terminal, and ``may_add`` is False.

        Raises ConfigurationError if Ray cannot place a new member, and CallTimeout if it takes too long. After these
        errors, and after an interrupt, the ensemble gets its old size back.
        """
        with self._lock:
            self.is_standing_by = gcs.is_guest(self.plan)
            return self.is_standing_by or self._join(time.monotonic() + timeout_s, may_add)

    def leave(self, timeout_s: float) -> LeaveOutcome:
        """Remove a member of this role, unless it is the only one. Stop the ensemble if this is its last terminal.

        Raises ConcoordError if that fails.
        """
        until_s = time.monotonic() + timeout_s
        with self._lock:
            self._release()
            if self.is_standing_by:
                self.is_standing_by = False
                return LeaveOutcome.GONE
            with _turn(self.plan, until_s):
                if not gcs.is_active(self.plan):
                    return LeaveOutcome.GONE
                if not any(name.startswith(_MEMBER) for name in _taken(self.plan)):
                    shutdown(self.plan.name)
                    return LeaveOutcome.STOPPED
                if self.count == 1:
                    return LeaveOutcome.KEPT
                self._resize(self.count - 1, until_s)
                return LeaveOutcome.SHRUNK

    def follow(self, timeout_s: float) -> bool:
        """Take over another member if this terminal's member was removed, or the ensemble was replaced by a recovery.

        Stand by while the ensemble runs in another cluster. Return False if no member is left for this terminal.
        """
        until_s = time.monotonic() + timeout_s
        while True:
            held = gcs.find_record(self.plan.name)
            if held.plan is None:
                return False
            is_elsewhere = held.run is not None and held.run.is_guest
            if held.phase is Phase.RUNNING or is_elsewhere:
                break
            if time.monotonic() > until_s:
                return True
            time.sleep(_LOOK_AGAIN_S)
        with self._lock:
            if self.index is None and not self.is_standing_by:
                return True
            if held.plan.run_id == self.plan.run_id and self.index is not None and self.index < self.count:
                return True
            self._release()
            self.plan = held.plan
            has_place = is_elsewhere or self._join(until_s, may_add=self.is_standing_by)
            self.is_standing_by = is_elsewhere
            return has_place

    def _join(self, until_s: float, may_add: bool) -> bool:
        with _turn(self.plan, until_s):
            count = self.count
            taken = _taken(self.plan)
            index = next((i for i in range(count) if self._lock_name(i) not in taken), count)
            if index == count and not may_add:
                return False
            self._group = _acquire(self.plan, self._lock_name(index))
            self.index = index
            try:
                if not self._is_in_view():
                    self._resize(max(count, index + 1), until_s)
            except BaseException:
                self._release()
                if index == count:
                    with contextlib.suppress(ConcoordError):  # Do not hide the error that made the join fail.
                        self._resize(count, until_s)
                raise
            return True

    def _lock_name(self, index: int) -> str:
        return f"{_MEMBER}:{self.role}:{index}"

    def _release(self) -> None:
        self.index = None
        if self._group is not None:
            ray.util.remove_placement_group(self._group)
            self._group = None

    def _is_in_view(self) -> bool:
        found = gather_status(self.plan)
        members = found.replicas if self.role is Role.REPLICA else found.acceptors
        return any(ordinal_of(member.index) == self.index and member.alive and member.in_view for member in members)

    def _resize(self, count: int, until_s: float) -> None:
        replicas, acceptors = (count, None) if self.role is Role.REPLICA else (None, count)
        here = ray.get_runtime_context().get_node_id()
        timeout_s = max(1.0, until_s - time.monotonic())
        resize(self.plan, replicas, acceptors, timeout_s, node=here)


@contextlib.contextmanager
def _turn(plan: Plan, until_s: float) -> Iterator[None]:
    """Hold the lock that lets only one ``Terminal`` at a time join or leave the ensemble."""
    while (group := _acquire(plan, _TURN)) is None:
        if time.monotonic() > until_s:
            raise CallTimeout(
                f"Another terminal of {plan.name!r} has been joining or leaving all this time. Try again later."
            )
        time.sleep(_LOOK_AGAIN_S)
    try:
        yield
    finally:
        ray.util.remove_placement_group(group)


def _taken(plan: Plan) -> set[str]:
    """Return the names of the locks that terminals of the ensemble hold."""
    prefix = f"{plan.group_name}:"
    return {name.removeprefix(prefix) for name in placement_groups.names_in_use() if name.startswith(prefix)}


def _acquire(plan: Plan, name: str) -> PlacementGroup | None:
    """Take a lock; return None if another process has it."""
    if name in _taken(plan):  # Ray would log an error for a name in use.
        return None
    try:
        group: PlacementGroup = placement_group([_SMALLEST_BUNDLE], name=f"{plan.group_name}:{name}")
    except ray.exceptions.RaySystemError:  # Another process was faster.
        return None
    return group


# Starting Ray.


def connect_or_start(address: str) -> None:
    """Connect to Ray. If no address is given and this user has no cluster on this machine, first start a cluster.

    That cluster goes on running after the command has ended.
    """
    if address == "auto" and not os.environ.get("RAY_ADDRESS"):
        with (_ray_directory() / "starting.lock").open("a") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)  # Of several commands at once, only the first starts Ray.
            if not _has_own_cluster():
                print(
                    "No Ray cluster of yours runs on this machine: starting one, which goes on when this command ends. "
                    "To stop it: ray stop",
                    flush=True,
                )
                address = start_ray()
    connect(address)


def _has_own_cluster() -> bool:
    try:
        find_cluster("auto")
    except ConfigurationError:
        return False
    return True


def start_ray() -> str:
    """Start a Ray cluster on this machine, in the background; return its address. Raises ConfigurationError.

    The cluster demands Ray's token unless ``RAY_AUTH_MODE`` says otherwise. Before 2.61, Ray's default is to let
    everybody run code.
    """
    if os.environ.setdefault("RAY_AUTH_MODE", "token").lower() == "token":
        _provide_rays_token()
    port = _free_port(_RAY_PORT) or _free_port(0)
    exit_code, output_text = _run_ray(
        "start", "--head", f"--port={port}", "--include-dashboard=false", "--disable-usage-stats"
    )
    if exit_code:
        reason = output_text.splitlines()[-1] if output_text else f"'ray start' has ended with {exit_code}"
        raise ConfigurationError(f"No Ray cluster runs on this machine, and none can be started: {reason}")
    return f"127.0.0.1:{port}"


def _provide_rays_token() -> None:
    """Create Ray's token file if it is missing, and make it private. Do nothing if the environment names a token.

    Before 2.61, Ray lets every user read the file.
    """
    if os.environ.get("RAY_AUTH_TOKEN") or os.environ.get("RAY_AUTH_TOKEN_PATH"):
        return
    try:
        path = Path.home() / ".ray" / "auth_token"
        if not path.exists():
            create_token(path)
        elif path.stat().st_mode & 0o077:
            path.chmod(0o600)
    except (OSError, RuntimeError) as error:
        raise ConfigurationError(f"Ray's token cannot be written: {error}. Fix that, or set RAY_AUTH_TOKEN.") from error


def _ray_directory() -> Path:
    """Return a private directory for a new Ray cluster's files. The directories that Ray creates are world-writable."""
    short = tempfile.gettempdir() if sys.platform == "linux" else "/tmp"  # The paths of Ray's sockets must be short.
    return private_directory(Path(os.environ.get("RAY_TMPDIR") or short))


def _run_ray(*arguments: str) -> tuple[int, str]:
    """Run Ray's own command; return its exit code and its output."""
    beside = Path(sys.executable).parent
    command = shutil.which("ray", path=f"{beside}{os.pathsep}{os.environ.get('PATH', os.defpath)}")
    if command is None:
        raise ConfigurationError(f"There is no 'ray' beside {sys.executable}, nor on PATH. Start Ray by hand.")
    with tempfile.TemporaryFile("w+") as output:  # Not a pipe, which background processes would keep open.
        # A separate POSIX session protects Ray from Ctrl-C and from the end of the terminal.
        done = subprocess.run(
            [command, *arguments],
            env={**os.environ, "RAY_TMPDIR": str(_ray_directory())},
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            start_new_session=True,
            check=False,
        )
        output.seek(0)
        return done.returncode, output.read().strip()


def _free_port(port: int) -> int:
    """Return the port if it is free, else 0. For 0, return any free port."""
    with contextlib.suppress(OSError), socket.create_server(("", port)) as reserved:
        found: int = reserved.getsockname()[1]
        return found
    return 0
