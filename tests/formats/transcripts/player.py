"""Make the calls of a story on a local ensemble, and describe their answers.

The handles and the state machine are the real ones. The player takes the place of the client, so that one thread can
speak for many processes, and can continue their sessions after a backup was loaded.
"""

from __future__ import annotations

import ast
import contextlib
import contextvars
import dataclasses
import enum
import functools
import io
import logging
import os
import re
import sys
import threading
import time
import warnings
import zlib
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple
from unittest import mock

import msgspec

import concoord_ray as concoord
from concoord_ray.client import caller_names, calls, current_grant
from concoord_ray.client.pending_call import PendingCall
from concoord_ray.protocol.applied import LeaseGranted
from concoord_ray.protocol.batches import Batch
from concoord_ray.protocol.callers import IN_TASK
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import (
    Acknowledge,
    Call,
    Cancel,
    CloseSession,
    Command,
    EndTask,
    Entry,
    Lookup,
    OpenSession,
    encode_message,
)
from concoord_ray.protocol.user_code_faults import FaultKind, FaultRecord
from concoord_ray.runtime.pickling.class_versions.code_versions import sent_functions
from concoord_ray.testing import clock
from concoord_ray.testing import replica as replica_module
from tests.formats.scenes.beginnings import IS_WRITING
from tests.formats.scenes.stage import replica, stage, wake_dispatchers, without_paths
from tests.formats.transcripts import app

#: Forty days, and no round number, so that a wrong unit or a rounding shows.
_UPTIME_S = 3_456_789.123_456
_BEGAN_NS = 1_800_000_000 * 10**9
#: A command's seq is this times the number of its step, plus its place in that step.
_SEQS_PER_STEP = 1000
_JOB = 77
_LEASE_NS = 12_500_000_000
_PATIENCE_S = 60
#: A longer word is shown by its checksum.
_LONGEST_WORD = 80
_FUNCTIONS = "at advance watch look end retry resend cancel until hold_object_calls needs_bytecode quarantine leases"
_FUNCTIONS += " keep_state copy_in"
_STEP = re.compile(r"(?:([\w.@]+)([~!]?)> )?(.*)")


class Step(NamedTuple):
    caller: str
    #: "~" if the reply gets lost, and "!" if an error is expected.
    mark: str
    code: str

    @classmethod
    def parse(cls, text: str) -> Step:
        caller, mark, code = _STEP.findall(text)[0]
        return cls(caller or "operator", mark, code)

    def __str__(self) -> str:
        return f"{self.caller}{self.mark}> {self.code}"


class Waits(BaseException):
    """The call is parked. Its answer is reported by the step that wakes it."""


class OtherBytecode(BaseException):
    """Another patch of Python has compiled the stored class, so the rest of the section does not apply."""


def _bytecode_of(cls: type) -> set[bytes]:
    """Return the bytecode of a class's functions, and of their generator expressions, which differs between patches."""
    codes = [function.__code__ for function in sent_functions(cls)]
    for code in codes:  # The loop appends to it. Releases have ``nested_code`` in different modules.
        codes += (constant for constant in code.co_consts if type(constant) is type(code))
    return {code.co_code for code in codes}


class _Names(dict[str, Any]):
    """The variables of a story. Any other name is looked up in the ensemble."""

    def __missing__(self, name: str) -> Any:
        # pytest asks a failed frame for ``__tracebackhide__``, and without an ensemble ``get`` would start Ray.
        if name.startswith("_") or name in self["__builtins__"]:
            raise KeyError(name)
        return self.setdefault(name, concoord.get(name))


class _Warnings(logging.Handler):
    """Collects the warnings that this thread logs, without their wording."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.lines: list[str] = []
        self._thread = threading.get_ident()

    def emit(self, record: logging.LogRecord) -> None:
        if record.thread == self._thread:
            self.lines.append(f"logs: {record.levelname}")


def _process_of(caller: str) -> str:
    return re.split("[.@]", caller)[0]


def _wrapped(line: str) -> list[str]:
    """Break a long line after commas, so that a difference is easy to find."""
    first, *rest = re.findall(r".{1,150}$|.{1,150}, |.{1,150}", line)
    return [first, *(f"    {part}" for part in rest)]


class Player:
    def __init__(self, ensemble: Any, backup: bytes) -> None:
        self._clock = ensemble._clock
        self._replica = replica()
        self._is_before_backup = not backup
        self._kept_state = backup
        self._zero_ns = self._clock.time_ns
        self._step = Step("", "", "")
        self._seq = 0
        self._contexts: dict[str, contextvars.Context] = {}
        self._watched: dict[str, str] = {}
        self._looks: list[str] = []
        self._replies: dict[tuple[int, int], Reply] = {}
        self._acknowledgements: dict[int, list[int]] = {}
        sessions = self._replica.machine.state.sessions.values()
        self._sessions: dict[str, int] = {
            each.description[8:]: each.id for each in sessions if each.description.startswith("process ")
        }
        self.names = _Names({name: getattr(concoord, name) for name in concoord.__all__} | vars(app))
        self.names |= {name: getattr(self, name) for name in _FUNCTIONS.split()}
        self.names["has_tasks"] = self._clock.has_work

    def play(self, number: int, step: Step) -> list[str]:
        """Make a call. Return its answer, its warnings, the answers that it has woken, and the watched changes."""
        self._step = step
        self._seq = number * _SEQS_PER_STEP
        if step.caller not in self._contexts:
            self._contexts[step.caller] = contextvars.Context()
            # A thread's grants are its own only within one job, which a real process remembers across the restart.
            self._contexts[step.caller].run(current_grant._job.set, current_grant._KnownJob(self._owner, None, _JOB))
        context = self._contexts[step.caller]
        logged = _Warnings()
        with (
            mock.patch.object(caller_names._thread, "name", self._owner),
            mock.patch.object(logging.getLogger("concoord_ray"), "handlers", [logged]),
            warnings.catch_warnings(record=True) as caught,
        ):
            warnings.simplefilter("always")
            lines = [self._outcome(lambda: context.run(self._evaluate, step.code, number))]
            self._settle()
        ours = (each.category for each in caught if issubclass(each.category, UserWarning))
        lines += (f"warns: {category.__name__}" for category in ours)
        lines += logged.lines
        for (session, seq), reply in sorted(self._replies.items(), key=lambda item: item[0][1]):
            lines.append(f"call {seq // _SEQS_PER_STEP} {self._outcome(lambda: calls.unpack(reply))}")  # noqa: B023
            self._acknowledgements.setdefault(session, []).append(seq)
        self._replies.clear()
        for session in list(self._acknowledgements):
            self._decide(session, Acknowledge())
        lines += self._looks
        self._looks = []
        return [part for line in lines if line != "returns None" for part in _wrapped(line)]

    def backup(self) -> bytes:
        with self._replica._executing():
            return without_paths(bytes(self._replica.machine.snapshot()))

    def deadlines_s(self) -> list[float]:
        """Return the pending deadlines, in seconds since the backup."""
        with self._replica._executing():
            timers = self._replica.machine.state.timers.live()
        seconds = {(timer.deadline_ns - self._zero_ns) / 1e9 for timer in timers}
        return sorted(each for each in seconds if each < 1e9)  # The others never come.

    @property
    def now_s(self) -> float:
        return float(self._clock.time_ns - self._zero_ns) / 1e9

    def has_session(self, caller: str) -> bool:
        return _process_of(caller) in self._sessions

    def open_calls(self) -> list[int]:
        """Return the numbers of the steps whose calls are parked or unacknowledged."""
        sessions = [self._replica.machine.state.sessions.get(each) for each in self._sessions.values()]
        seqs = (seq for session in sessions if session for seq in (*session.parked, *session.answers))
        return sorted({seq // _SEQS_PER_STEP for seq in seqs})

    # The functions of stories.

    def at(self, seconds: float) -> None:
        """Move the clock to so many seconds after the backup, by way of each deadline."""
        until_ns = self._zero_ns + round(seconds * 1e9)
        assert until_ns >= self._clock.time_ns
        while self._clock.time_ns < until_ns:
            deadline_ns = self._replica.next_deadline_ns()
            next_ns = until_ns if deadline_ns is None else min(deadline_ns, until_ns)
            self._clock.time_ns = max(self._clock.time_ns, next_ns)
            self._replica.move_to(self._clock.time_ns)
            self._settle()
        self.look()

    def advance(self, seconds: float) -> None:
        self.at(self.now_s + seconds)

    def watch(self, *expressions: str) -> None:
        self._watched |= dict.fromkeys(expressions, "")
        self.look()

    def look(self) -> None:
        """Report the watched expressions that have changed."""
        self._settle()
        step, self._step = self._step, Step.parse("")
        for code, before in self._watched.items():
            self._watched[code] = now = self._outcome(lambda: eval(code, self.names))  # noqa: B023
            if now != before:
                self._looks.append(f"{code} now {now}")
        self._step = step

    def end(self) -> None:
        """End the caller's Ray task, or else its process."""
        task = self._step.caller.partition("@")[2]
        self._decide(self._session, EndTask(task) if task else CloseSession())
        if not task:
            del self._sessions[self._process]
        self.look()

    def retry(self, number: int) -> None:
        """Send the call of an earlier step again. The ensemble knows it by its seq alone."""
        if (seq := self._open_seq(number)) is not None:
            self._looks.append(f"call {number} {self._outcome(lambda: self.resend(self._session, seq))}")

    def resend(self, session: int, seq: int) -> Any:
        """Send a command with this seq in any session, also in one that has ended."""
        replies = self._replica.decide(Entry(session, seq, (), encode_message(Lookup("executed again"))))
        self._replies.pop((session, seq), None)
        for reply in replies:
            if (reply.session, reply.seq) == (session, seq):
                return calls.unpack(reply)
        raise Waits

    def cancel(self, number: int) -> None:
        if (seq := self._open_seq(number)) is not None:
            self._decide(self._session, Cancel(seq))
        self.look()

    def until(self, is_reached: Callable[[], object]) -> None:
        """Wait for the threads that run Ray tasks."""
        began_s = time.monotonic()
        while not is_reached():
            waited_s = time.monotonic() - began_s
            assert waited_s < _PATIENCE_S, "the tasks did not get there in time"
            time.sleep(min(0.001 + waited_s / 5, 0.2))

    def hold_object_calls(self) -> None:
        """Leave all further calls between objects on their way."""
        self._replica._serve_objects = lambda *_, **__: []
        self._replica.finish_object_calls = lambda: True

    def quarantine(self, handle: Any, kind: str) -> None:
        """Log that an object's code of this ``FaultKind`` has crashed."""
        fault = FaultRecord((handle.concoord_info().object_id,), "its method", "crashed", kind=FaultKind[kind])
        fault = msgspec.structs.replace(fault, slot=self._replica.machine.next_slot)
        with mock.patch.object(replica_module, "Batch", functools.partial(Batch, fault_records=(fault,))):
            self._replica._execute((), is_for_call=False)

    def leases(self) -> dict[str, float]:
        """Return the lease in seconds that a new leader would give to each process."""
        with self._replica._executing():
            restored = self._replica._new_machine()
            restored.restore(self._replica.machine.snapshot())
        ttls_ns = {each.session: each.ttl_ns for each in restored.take_applied().events_of(LeaseGranted)}
        return {process: ttls_ns[session] / 1e9 for process, session in self._sessions.items()}

    def keep_state(self) -> None:
        """Make the present state the source of ``copy_in``. After a load, that is the backup."""
        self._kept_state = self.backup()

    def copy_in(self, name: str, to: str) -> None:
        """Copy an object as ``restore`` does from another ensemble. It stays unloaded until ``resume``."""
        with self._replica._executing():
            source = self._replica._new_machine()
            source.restore(self._kept_state, load=False)
            command = source.export_for_restore(source.objects.find(name), to, "elsewhere")
        reply = self._decide(self._session, command)
        assert reply is not None
        calls.unpack(reply)

    def needs_bytecode(self, handle: Any, cls: type) -> None:
        """End the section unless an object's stored class has the bytecode of ``cls``."""
        stored = self._replica.machine.objects[handle.concoord_info().object_id].code.cls
        if _bytecode_of(stored) != _bytecode_of(cls):
            raise OtherBytecode

    # In place of the client.

    def run_call(self, call: PendingCall) -> None:
        session = self._session
        reply = None
        if call.readonly:
            reply = self._replica.read(Entry(session, -1, (), encode_message(call.command)))
            if type(call.command) is Call and calls.is_refused_as(reply, concoord.ProtocolViolation):
                call.send_through_log()
                reply = None
        if reply is None:
            reply = self._decide(session, call.command)
        if reply is None:
            raise Waits
        call.session = session
        call.end(reply)

    def note_replies(self, *messages: Any) -> None:
        for each in messages:
            if isinstance(each, Reply) and each.session in self._sessions.values():
                self._replies[each.session, each.seq] = each

    def _decide(self, session: int, command: Command) -> Reply | None:
        self._seq += 1
        seq = self._seq
        assert seq % _SEQS_PER_STEP, "a step has too many commands"
        acknowledged = tuple((each, each) for each in self._acknowledgements.pop(session, ()))
        self._replica.decide(Entry(session, seq, acknowledged, encode_message(command)))
        self._settle()
        reply = self._replies.pop((session, seq), None)
        if reply is not None and type(command) not in (Acknowledge, CloseSession) and self._step.mark != "~":
            self._acknowledgements.setdefault(session, []).append(seq)
        return reply

    def _settle(self) -> None:
        """Finish the calls between objects, and the Ray tasks. Before the backup, some tasks never end."""
        has_tasks = bool if self._is_before_backup else self._clock.has_work
        self.until(lambda: not has_tasks() and self._replica.finish_object_calls() and not has_tasks())

    def _open_seq(self, number: int) -> int | None:
        session = self._replica.machine.state.sessions[self._session]
        seqs = [seq for seq in (*session.parked, *session.answers) if seq // _SEQS_PER_STEP == number]
        return max(seqs, default=None)

    @property
    def _process(self) -> str:
        return _process_of(self._step.caller)

    @property
    def _owner(self) -> str:
        thread, _, task = self._step.caller.partition("@")
        return (thread.partition(".")[2] or "1") + (IN_TASK + task if task else "")

    @property
    def _session(self) -> int:
        if self._process not in self._sessions:
            opening = encode_message(OpenSession(_LEASE_NS, f"process {self._process}"))
            nonce = 10**9 + self._replica.machine.state.sessions.next_id
            (reply,) = (each for each in self._replica.decide(Entry(0, nonce, (), opening)) if each.seq == nonce)
            self._sessions[self._process] = calls.unpack(reply)
        return self._sessions[self._process]

    def _evaluate(self, code: str, number: int) -> Any:
        (statement,) = ast.increment_lineno(ast.parse(code), number - 1).body
        if isinstance(statement, ast.Expr):
            return eval(compile(ast.Expression(statement.value), "story", "eval"), self.names)
        exec(compile(ast.Module([statement], []), "story", "exec"), self.names)
        return self.names.get(ast.unparse(statement.targets[0])) if isinstance(statement, ast.Assign) else None

    def _outcome(self, compute: Callable[[], Any]) -> str:
        try:
            return f"returns {self._show(compute())}"
        except Waits:
            return "waits"
        except Exception as error:
            is_mistake = isinstance(error, (NameError, AssertionError))
            if is_mistake or (self._is_before_backup and not self._step.mark):
                raise
            return f"raises {self._show(error)}"

    def _show(self, value: Any) -> str:
        """Return a text without addresses, the wording of errors, or the order of sets."""
        show, kind = self._show, type(value).__name__
        if isinstance(value, concoord.ItemsFailed):
            last_lines = {key: text.strip().splitlines()[-1] for key, text in value.failures.items()}
            return f"{kind}({show(last_lines)}, {show(value.results)})"
        if isinstance(value, BaseException):
            return repr(value) if isinstance(value, (KeyError, app.Declined)) else kind
        if isinstance(value, concoord.Handle):
            return f"<handle {value.concoord_info().name}>"
        if type(value) in (list, tuple, set, frozenset):
            items = list(map(show, value))
            text = ", ".join(items if isinstance(value, (list, tuple)) else sorted(items))
            return {"list": "[{}]", "tuple": "({})"}.get(kind, kind + "({})").format(text)
        if type(value) is dict:
            return "{" + ", ".join(f"{show(key)}: {show(item)}" for key, item in value.items()) + "}"
        if dataclasses.is_dataclass(type(value)):
            return f"{kind}({', '.join(self._show_fields(value))})"
        if type(value) is str and len(value) > _LONGEST_WORD and value.isalpha():
            return f"<{value[:8]!r}... of {len(value)} characters, CRC {zlib.crc32(value.encode())}>"
        if type(value) is float:
            return repr(round(value, 6))
        if isinstance(value, enum.Enum):
            return f"{kind}.{value.name}"
        if isinstance(value, msgspec.Struct) or type(value).__module__.startswith("concoord_ray."):
            return repr(value) if isinstance(value, tuple) else f"<{kind}>"
        return re.sub(r" at 0x\w+", "", repr(value)).replace("\n", " ")

    def _show_fields(self, record: Any) -> Iterator[str]:
        """Yield the fields that do not have their defaults, so that a later release can add one."""
        for field in dataclasses.fields(record):
            value = getattr(record, field.name)
            if field.name == "for_s":  # An age would change with each move of the clock.
                yield f"since={self.now_s - value + 1e-7:.4f}"
            elif type(value) is not type(field.default) or value != field.default:
                yield f"{field.name}={self._show(value)}"


@contextlib.contextmanager
def playing(backup: bytes = b"", *, saves_again: bool = False) -> Iterator[Player]:
    """Run an ensemble from a backup, or from nothing. Its clock, tokens and entropy are the same in each run."""
    with (
        mock.patch.dict(os.environ, {} if backup else {IS_WRITING: "1"}),
        mock.patch.object(sys.modules["__main__"], "Row", app.Row, create=True),
        mock.patch.object(clock.Clock, "on_wait"),
        mock.patch.object(replica_module, "next_generation", return_value=_BEGAN_NS // 1000),
        mock.patch.object(replica_module, "secrets", mock.Mock(token_bytes=bytes)),
        contextlib.redirect_stderr(io.StringIO()),  # The progress of maps.
        stage(backup, wakes_dispatchers=False) as ensemble,
    ):
        if not backup:
            ensemble._clock.origin_ns = _BEGAN_NS
            replica()
            ensemble.advance(_UPTIME_S)
        if saves_again:
            ensemble.restart()
        player = Player(ensemble, backup)
        started = replica()
        with (
            mock.patch.object(started.client, "_run_call", player.run_call),
            mock.patch.object(started, "send", player.note_replies),
        ):
            wake_dispatchers()
            player.look()
            yield player
