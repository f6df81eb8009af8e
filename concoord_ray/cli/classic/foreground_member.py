"""``concoord replica`` and ``concoord acceptor``: run a member of an ensemble in the foreground.

Options, the port, the address of ``-b`` and the token are checked before anything is started. The port is bound first,
so proxies and other terminals can connect before the ensemble is ready, and wait for it.

Once the member is ready, the main thread only waits for a signal, so that Ctrl-C works whatever state Ray is in.

A process that runs one of these commands is a **terminal**. Its member is a Ray actor, assigned by
``classic.terminal``. Each terminal serves **tickets**, the connection details with which proxies (clients without Ray)
and other terminals join the ensemble. While the ensemble runs in another cluster, a terminal *stands by*, and only
serves tickets.
"""

from __future__ import annotations

import argparse
import contextlib
import errno
import functools
import ipaddress
import logging
import os
import threading
import warnings
from collections.abc import Callable, Iterator
from typing import Any

import ray

from concoord_ray import objects
from concoord_ray.api import shipped
from concoord_ray.api.ensembles import ensemble
from concoord_ray.api.names import check_name
from concoord_ray.api.objects.decorator import replicated
from concoord_ray.cli.classic.addresses import DEFAULT_PORT
from concoord_ray.cli.classic.endpoints import Listing
from concoord_ray.cli.classic.join_ticket import TOKEN_VARIABLE, Endpoint, Ticket, fetch_ticket, known_token
from concoord_ray.cli.classic.starting_ray import connect_or_start
from concoord_ray.cli.classic.terminal import LeaveOutcome, Terminal
from concoord_ray.cli.classic.terminal_signals import EndSignals, say
from concoord_ray.cli.classic.user_classes import load_class
from concoord_ray.config import Config
from concoord_ray.errors import (
    ConcoordError,
    ConfigurationError,
    NoSuchObject,
    NotDeterministic,
    ObjectExists,
    QuorumLost,
)
from concoord_ray.logs import DEFAULT_PORT as LOG_PORT
from concoord_ray.logs import LogPosition
from concoord_ray.on_ray.caller.ensemble_connection import EnsembleConnection, ask, connection_to
from concoord_ray.on_ray.caller.expected_class import check_expected_class
from concoord_ray.on_ray.caller.ray_connection import connect
from concoord_ray.on_ray.cluster import member_requests
from concoord_ray.on_ray.cluster.placement import ray_nodes
from concoord_ray.on_ray.cluster.records import gcs
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.on_ray.cluster.records.settings import config_of
from concoord_ray.paxos.messages import Role
from concoord_ray.protocol.commands import Lookup, ObjectInfo
from concoord_ray.protocol.net.handshake import Address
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
#: The interval at which a terminal fetches its member's log, and polls for changes to the ensemble.
_POLL_INTERVAL_S = 0.5


def add_parser(subparsers: Any, anywhere: argparse.ArgumentParser) -> None:
    """Add both subcommands. ``anywhere`` is the parent parser with ``--address``, which selects the Ray cluster."""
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
    """Add the options that ``concoord replica`` and ``concoord acceptor`` share."""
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
    options.token = known_token(options.token)  # From ``-t``, the environment, or the user's token file.
    os.environ.pop(TOKEN_VARIABLE, None)  # If we start Ray, its workers must not inherit this secret.
    with warnings.catch_warnings():
        warnings.showwarning = lambda message, *_: say(f"Warning: {message}")  # Omit the file name and line number.
        try:
            return _run(role, options)
        except ray.exceptions.RayError as error:
            raise ConcoordError(f"Ray: {_first_line(error)}") from error


def _run(role: Role, options: argparse.Namespace) -> int:
    """Start an ensemble for the class ``-o``, or join the ensemble at ``-b``, and run a member until Ctrl-C."""
    if options.logger:
        Address.parse(options.logger, LOG_PORT)  # Validate the address early.
    cls = None
    ticket = None
    if options.boot is None:
        cls = _load_replicated(options.objectname)
    else:
        ticket = fetch_ticket(
            options.boot, token=options.token, timeout_s=_FIND_TIMEOUT_S, starting_timeout_s=_START_TIMEOUT_S
        )
        _check_object(options, ticket)
        _check_storage(options, ticket.boot.name, ticket.boot.config)
    signals = EndSignals()  # Installs handlers for Ctrl-C, SIGTERM and SIGHUP.
    tickets = _Tickets(options)  # Binds the port. Clients wait there until ``tickets.serve``.
    with contextlib.closing(tickets.endpoint):
        if ticket is None:
            connect_or_start(options.address)
        else:
            connect(ticket.ray_address)
        ray_nodes.check_is_in_cluster()
        signals.catch()  # Reinstall our handlers, since connecting has installed Ray's.
        plan = _start_ensemble(options) if ticket is None else _find_ensemble(ticket)
        with _membership(plan, role, may_add=ticket is not None) as terminal:  # Only ``-b`` may add a member.
            log = _MemberLog(terminal, options)
            try:
                log.show()  # This sets the member's log level. Do so before any call, so that -d shows all calls.
            except (ValueError, ray.exceptions.RayError) as error:
                say(f"The log of {role} {terminal.index} is shown once it answers ({type(error).__name__}).")
            if cls is not None:
                _create_object(cls, options.objectname)
            tickets.serve(plan.name, options.objectname if ticket is None else ticket.object_name)
            with _watch(terminal, tickets, log, signals):
                member = f"A spare {role}" if terminal.is_standing_by else f"{role} {terminal.index}"
                reason = signals.wait(f"{member} of {plan.name} is ready, at {tickets.address}. Ctrl-C leaves.")
    if reason:  # It is empty after a signal. Otherwise the ensemble has no member left for this terminal.
        raise ConcoordError(reason)
    return 0


# Checks before anything is started.


def _load_replicated(name: str) -> Any:
    """Load a class and make it replicated. Raises ConfigurationError if its constructor needs arguments."""
    cls = load_class(name)
    check_name(name)  # It also becomes the name of the ensemble and of the object.
    try:
        read_signature(cls).bind()
    except TypeError as error:
        raise ConfigurationError(
            f"{name}() cannot be created: {error}. Give its arguments defaults; a proxy's __concoordinit__(...) "
            f"recreates the object with other arguments."
        ) from error
    except ValueError:  # Without a signature, the constructor itself reports wrong arguments.
        pass
    if getattr(objects, cls.__name__, None) is cls:  # A built-in class, such as Lock, has a replicated version already.
        return getattr(shipped, cls.__name__)
    try:
        return cls if hasattr(cls, "__wrapped__") else replicated(cls)  # It may be decorated already.
    except NotDeterministic as error:
        raise ConfigurationError(" ".join(str(error).splitlines())) from error


def _check_object(options: argparse.Namespace, ticket: Ticket) -> None:
    """Raise ConfigurationError if the ensemble at ``-b`` serves a different object from the one that ``-o`` names."""
    if options.objectname and ticket.object_name and options.objectname != ticket.object_name:
        raise ConfigurationError(
            f"The ensemble at {options.boot} has {ticket.object_name}, not {options.objectname}. To start a new "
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


def _find_ensemble(ticket: Ticket) -> Plan:
    plan = gcs.find_plan(ticket.boot.name)
    if plan is None or plan.ensemble != ticket.boot.ensemble:
        raise ConcoordError(f"{ticket.boot.name} was stopped just now.")
    return plan


def _create_object(cls: Any, name: str) -> None:
    try:
        handle = cls.options(name=name, ensemble=name, get_if_exists=True).remote()
    except ConcoordError:
        raise
    except Exception as error:  # An error of the class's constructor.
        raise ConfigurationError(f"{name}() cannot be created: {type(error).__name__}: {_first_line(error)}") from error
    try:
        check_expected_class(handle)
    except ObjectExists:  # The member must keep running, or nobody could upgrade the object.
        say(f"Warning: {name} runs another version of its class. To deploy this one, use 'concoord upgrade'.")


@contextlib.contextmanager
def _membership(plan: Plan, role: Role, *, may_add: bool) -> Iterator[Terminal]:
    """Run a member during the block: take over one that has no terminal, or if ``may_add``, add one. Always leave."""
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
    """Leave the ensemble, and print what became of the member and the ensemble. A failure is printed, not raised."""
    name = terminal.plan.name
    member = f"{terminal.role} {terminal.index}"
    try:
        outcome = terminal.leave(_LEAVE_TIMEOUT_S)
    except ConcoordError as error:
        say(f"{member} stays in {name}: {error} To stop all of it: concoord shutdown --ensemble {name}")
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
        """Listen on the port ``-p``, or else on the first free port. Raises ConfigurationError."""
        # The connection and object that tickets describe. Until ``serve`` sets them, clients are told to retry.
        self._served: tuple[EnsembleConnection, ObjectInfo | None] | None = None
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
        self.object_name = ""  # The object that proxies call by default. ``serve`` sets it.

    def serve(self, name: str, object_name: str) -> None:
        """Look up the ensemble ``name`` and its object ``object_name``, and serve ``Ticket``s for them from now on."""
        connection = connection_to(name)
        info = None
        if object_name:
            with contextlib.suppress(NoSuchObject):  # The object was deleted, and may be created again.
                connection, info = ask(name, Lookup(object_name))
        self.object_name = object_name
        self._served = connection, info

    def renew(self) -> None:
        """Look up the ensemble and the object again, since a recovery or a deletion may have replaced either."""
        if self._served is not None:
            connection, _ = self._served
            self.serve(connection.plan.name, self.object_name)

    def _make(self) -> Ticket:
        if self._served is None:
            raise QuorumLost("it is starting")
        connection, info = self._served
        return Ticket(
            boot=connection.client.tracker.messenger.boot,
            directory=connection.client.directory,
            object_name=self.object_name,
            object=info,
            ray_address=str(ray.get_runtime_context().gcs_address),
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
        member loses this setting when it restarts.

        Raises ``RayError`` if the member does not reply, and ValueError if there is no such member.
        """
        plan = self._terminal.plan
        ordinal = self._terminal.index
        if ordinal is None:  # The terminal stands by, and has no member.
            return
        # The ordinal is the member's stable number. Its actor's index changes when it moves to another node.
        member = self._terminal.role, gcs.find_layout(plan).newest[ordinal]
        if self._daemon:
            member_requests.send_log(plan, member, self._daemon, self._level)
        excerpt = member_requests.read_log(plan, member, self._position, self._level)
        self._position = excerpt.end
        for record in excerpt.records():
            say(self._formatter.format(record))


@contextlib.contextmanager
def _watch(terminal: Terminal, tickets: _Tickets, log: _MemberLog, signals: EndSignals) -> Iterator[None]:
    """During the block, print the member's log in the background, and list this terminal's address for DNS discovery.

    After a restart, recovery or resize, the terminal takes over another member if needed, and updates its ``tickets``.
    If no member is left for the terminal, ``signals.end`` makes the command exit.
    """
    name = terminal.plan.name
    host, port = tickets.address
    if ipaddress.ip_address(host).is_unspecified:  # Clients cannot dial 0.0.0.0.
        host = str(ray.util.get_node_ip_address())  # type: ignore[no-untyped-call]
    listing = Listing(lambda: connection_to(name).client, host, port, tickets.object_name)
    is_over = threading.Event()

    def poll() -> None:
        if not _follow_member(terminal, tickets, log):
            is_over.set()
            signals.end(f"{name} was stopped, or made smaller, by somebody else.")

    threading.Thread(target=_poll_loop, args=(poll, terminal, is_over), name="concoord-terminal", daemon=True).start()
    try:
        yield
    finally:
        is_over.set()
        listing.close()


def _poll_loop(poll: Callable[[], None], terminal: Terminal, is_over: threading.Event) -> None:
    """Call ``poll`` periodically until ``is_over`` is set. Print each new error once, and report recovery from it."""
    name = terminal.plan.name
    last_fault = ""
    while not is_over.is_set():
        fault = ""
        try:
            poll()
        except ConcoordError as error:
            fault = str(error)
        except Exception as error:  # Ray raises various errors while the member restarts, or the GCS is unavailable.
            fault = f"{terminal.role} {terminal.index} of {name} does not answer ({type(error).__name__})."
        if fault != last_fault and not is_over.is_set():
            say(fault or f"{terminal.role} {terminal.index} of {name} answers again.")
        last_fault = fault
        is_over.wait(_POLL_INTERVAL_S)


def _follow_member(terminal: Terminal, tickets: _Tickets, log: _MemberLog) -> bool:
    """Track changes of this terminal's member, and print them and its new log lines. False means no member is left."""
    name = terminal.plan.name
    previous_index = terminal.index
    if not terminal.follow(_LEAVE_TIMEOUT_S):  # It takes over another member if its own was removed.
        return False
    if terminal.is_standing_by:
        if previous_index is not None:
            say(f"{name} has moved to another cluster. Proxies still find it through this terminal.")
        tickets.renew()  # A recovery or a deletion may have replaced the ensemble or object that tickets describe.
    elif terminal.index is not None:
        if terminal.index != previous_index:
            was_standing_by = previous_index is None
            change = (
                f"{name} runs in this cluster now" if was_standing_by else f"{terminal.role} {previous_index} has left"
            )
            say(f"{change}. This terminal goes on with {terminal.role} {terminal.index}.")
        log.show()
        tickets.renew()
    return True


def _first_line(error: Exception) -> str:
    return next(iter(str(error).splitlines()), type(error).__name__)
