"""Run the ``concoord`` command. Each module in ``SUBCOMMANDS`` adds its subcommands with ``add_parser``.

``add_parser`` receives ``anywhere``, the parent parser with the options that apply to any cluster (``--address``).

Exit codes: 0 for success; 1 if the ensemble cannot carry out the command (``status``: no leader, or no majority); 2 if
the command line is wrong, or names something that does not exist. ``call`` also exits with 1 if the method raises.
``upgrade`` exits with 3 if the object keeps a later version. ``lock`` propagates the exit code of its program, or exits
with 75 if the lock is busy.
"""

from __future__ import annotations

import argparse
import io
import os
import signal
import sys
import textwrap
from collections.abc import Sequence
from importlib import import_module
from importlib.metadata import version
from typing import Any, TextIO

from concoord_ray.cli.parser import CommandParser
from concoord_ray.errors import ConcoordError, ConfigurationError, NoSuchObject
from concoord_ray.on_ray.ray_private.local_processes import user_clusters

#: The sections of ``--help``, the most commonly used first. Each maps its subcommands to their modules.
_BY_TASK = {
    "start, check and stop an ensemble": {
        "init": "cli.init",
        "status": "cli.status",
        "web": "cli.web",
        "shutdown": "cli.shutdown",
    },
    "see and use objects": {
        "ls": "cli.ls",
        "ps": "cli.ps",
        "inspect": "cli.inspect",
        "call": "cli.call",
        "lock": "cli.lock",
    },
    "change or repair objects": {
        "upgrade": "cli.upgrade",
        "delete": "cli.resume_and_delete",
        "resume": "cli.resume_and_delete",
        "kill-session": "cli.kill_session",
        "cancel-call": "cli.cancel_call",
    },
    "save state, and bring it back": {
        "backup": "cli.saved_state",
        "restore": "cli.saved_state",
        "recover": "cli.saved_state",
        "archive": "cli.saved_state",
    },
    "change the members": {
        "restart": "cli.resize_restart_drain",
        "resize": "cli.resize_restart_drain",
        "drain": "cli.resize_restart_drain",
    },
    "run members in terminals, and call them without Ray (ConCoord's tools)": {
        "object": "cli.classic.proxy_writer",
        "replica": "cli.classic.foreground_member",
        "acceptor": "cli.classic.foreground_member",
        "nameserver": "cli.classic.nameserver",
        "logdaemon": "cli.classic.logdaemon",
        "bundle": "cli.classic.bundle",
    },
}
#: The module of each subcommand. Only the needed module is imported: some work without Ray, which may be missing.
SUBCOMMANDS = {command: module for section in _BY_TASK.values() for command, module in section.items()}
#: Modules that only some commands need. Each maps to its name in messages, and to the argument for ``pip install``.
_OPTIONAL = {"ray": ("Ray", "ray"), "dns": ("dnspython", "'concoord_ray[dns]'")}


class _Subparsers:
    """Adds subcommands to a parser, and lists them by task. argparse itself can only put them all in one list."""

    def __init__(self, parser: argparse.ArgumentParser) -> None:
        self._parser = parser
        self._subparsers = parser.add_subparsers(
            dest="command", required=True, metavar="COMMAND", prog=parser.prog, help=argparse.SUPPRESS
        )
        self._summaries: dict[str, str] = {}

    def add_parser(self, name: str, **options: Any) -> argparse.ArgumentParser:
        """Add a subcommand, as argparse does. Flags cannot be abbreviated, as a new flag could make that ambiguous."""
        self._summaries[name] = options.pop("help")
        return self._subparsers.add_parser(name, allow_abbrev=False, **options)

    def list_in_help(self) -> None:
        """Give the parser's help a section for each task, with the subcommands that were added."""
        for task, commands in _BY_TASK.items():
            rows = [self._row(command) for command in commands if command in self._summaries]
            self._parser.add_argument_group(task, "\n".join(rows) or None)

    def _row(self, command: str) -> str:
        name = f"{command:<14}"
        return textwrap.fill(self._summaries[command], 78, initial_indent=name, subsequent_indent=" " * len(name))


def make_parser(command: str | None = None) -> argparse.ArgumentParser:
    """Return the argument parser for all subcommands, or only for the module that has ``command``.

    Importing only that module lets some commands work without Ray. The parsed options have a function ``run``, which
    executes the chosen subcommand.

    If Ray or dnspython is missing, the help of each subcommand that needs it says what to install. If ``command`` is
    such a subcommand, this raises ConfigurationError instead.
    """
    parser = CommandParser(
        prog="concoord",
        usage="%(prog)s [-h] [--version] COMMAND ...",
        description="Look after replicated objects, and the ensemble of Ray actors that keeps them.",
        epilog="Run 'concoord COMMAND --help' for the options of a command.",
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    parser.add_argument("--version", action="version", version=f"concoord {version('concoord_ray')}")
    anywhere = CommandParser(add_help=False)
    anywhere.add_argument(
        "--address",
        default="auto",
        help="host:port of the Ray cluster, or ray://...; by default $RAY_ADDRESS, or the one on this machine",
    )
    subparsers = _Subparsers(parser)
    modules = (SUBCOMMANDS[command],) if command in SUBCOMMANDS else dict.fromkeys(SUBCOMMANDS.values())
    for module in modules:
        try:
            import_module(f"concoord_ray.{module}").add_parser(subparsers, anywhere)
        except ModuleNotFoundError as error:
            missing = (error.name or "").partition(".")[0]
            if missing not in _OPTIONAL:
                raise
            name, requirement = _OPTIONAL[missing]
            advice = f"takes {name}, which is not installed: pip install {requirement}"
            for subcommand, its_module in SUBCOMMANDS.items():
                if its_module == module:
                    subparsers.add_parser(subcommand, help=advice)  # A stub, only to be listed in the help.
            if command in SUBCOMMANDS:
                raise ConfigurationError(
                    f"This requires {name}, which is not installed for {sys.executable}: pip install {requirement}"
                ) from error
    subparsers.list_in_help()
    return parser


def _hide_token(arguments: Sequence[str], *flags: str) -> None:
    """If the arguments contain a security token, re-exec this process with the token in its environment instead.

    Every user of the machine can read a process's arguments, and Ray lists them with the cluster's jobs.
    """
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False, exit_on_error=False)
    parser.add_argument(*flags)
    # Declare the flag -d too, so that the combined form "-dt TOKEN" is recognized. It is passed on below.
    parser.add_argument("-d", dest="debug", action="append_const", const="-d", default=[])
    try:
        parsed, others = parser.parse_known_args(arguments)
    except argparse.ArgumentError:  # The command's own parser reports the error.
        return
    if parsed.token:
        from concoord_ray.cli.classic.join_ticket import TOKEN_VARIABLE  # noqa: PLC0415

        os.environ[TOKEN_VARIABLE] = parsed.token
        os.execv(sys.executable, [*sys.orig_argv[: -len(arguments)], *others, *parsed.debug])  # The same command.


def _choose_auth_mode(command: str | None, arguments: Sequence[str]) -> None:
    """Default ``RAY_AUTH_MODE`` to "token" where it is needed, so that users can connect without setting it.

    It is needed if the user has clusters on this machine, and all use token authentication. It is also needed if the
    user has none, and ``concoord replica`` or ``acceptor`` may start such a cluster because no address is given. From
    Ray 2.61 on, "token" is Ray's own default in these cases. Earlier releases read ``RAY_AUTH_MODE`` only once, so call
    this function before Ray is imported.
    """
    has_address = os.environ.get("RAY_ADDRESS") or any(argument.startswith("--address") for argument in arguments)
    may_start_cluster = command in ("replica", "acceptor") and not has_address
    uses_token = user_clusters()  # For each of the user's local clusters, whether it uses token authentication.
    needs_token = all(uses_token.values()) if uses_token else may_start_cluster
    if needs_token:
        os.environ.setdefault("RAY_AUTH_MODE", "token")


def _reserve_stdout() -> TextIO:
    """Return a new file on this process's standard output, for printing the command's results.

    All other output, including what Ray prints from Python or C++, goes to standard error from now on.
    """
    sys.stdout.flush()
    results = os.fdopen(os.dup(sys.stdout.fileno()), "w", encoding=sys.stdout.encoding, errors="backslashreplace")
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
    return results


def _is_operator_command(command: str | None) -> bool:
    """Return whether ``command`` is a subcommand other than ConCoord's tools, which are in ``cli.classic``."""
    return SUBCOMMANDS.get(command or "", "").rpartition(".")[0] == "cli"


def _subject_of(command: str | None, options: argparse.Namespace | None) -> str:
    """Return the prefix of an error message. It includes the ensemble's name, which a member's message may lack."""
    name = getattr(options, "name", None)
    if _is_operator_command(command) and name not in (None, "default"):
        return f"concoord {command} --ensemble {name}"
    return f"concoord {command}"


def _die_of_sigint() -> None:
    """Terminate this process with SIGINT itself. After a mere exit code, a shell would continue its script."""
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    if "ray" in sys.modules:  # No exit handler will run, so end the session here, which releases its grants.
        sys.modules["ray"].shutdown()
    sys.stdout.flush()
    signal.raise_signal(signal.SIGINT)


def main(arguments: Sequence[str] | None = None) -> int:
    """Parse and run one command, and return the exit code. Library errors become a message on standard error."""
    is_process = arguments is None  # Tests pass arguments, and need signals, environment and output left alone.
    arguments = sys.argv[1:] if arguments is None else arguments
    command = next((argument for argument in arguments if not argument.startswith("-")), None)
    program: Sequence[str] = ()
    if command == "lock" and "--" in arguments:  # argparse would also drop a "--" among the program's own arguments.
        dashes = arguments.index("--")
        arguments, program = arguments[:dashes], arguments[dashes + 1 :]
    results = sys.stdout
    options = None
    try:
        if is_process:  # Delay Ctrl-C: an interrupted import may print a traceback and then continue.
            signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
            if isinstance(sys.stdout, io.TextIOWrapper):  # Escape what the locale cannot encode, as stderr does.
                sys.stdout.reconfigure(errors="backslashreplace")
            if command in ("replica", "acceptor"):
                _hide_token(arguments, "-t", "--token")  # Re-exec without the token, which other users could see.
            elif command == "nameserver":
                _hide_token(arguments, "--token")
            _choose_auth_mode(command, arguments)  # Before ``make_parser`` imports Ray, which reads RAY_AUTH_MODE once.
        options = make_parser(command).parse_args(arguments)
        if is_process:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})
            if getattr(options, "json", False) or getattr(options, "reserves_stdout", False):
                results = _reserve_stdout()  # Ray's own prints go to stderr from now on.
        options.results = results  # The stream to which commands print their result.
        options.program = program
        exit_code: int = options.run(options)
        sys.stdout.flush()
    except ConcoordError as error:
        print(f"{_subject_of(command, options)}: {error}", file=sys.stderr)
        return 2 if isinstance(error, (ConfigurationError, NoSuchObject)) else 1
    except KeyboardInterrupt:
        if is_process and _is_operator_command(command):  # Any command but those of ``cli.classic``.
            _die_of_sigint()  # After a mere exit code, a calling shell would continue its script.
        return 128 + signal.SIGINT
    except BrokenPipeError:  # The reader has closed the pipe; the interpreter's last flush must not fail.
        os.dup2(os.open(os.devnull, os.O_WRONLY), results.fileno())
        return 128 + signal.SIGPIPE
    return exit_code
