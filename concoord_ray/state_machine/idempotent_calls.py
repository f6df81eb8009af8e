"""Execute the calls that have an idempotency key: the first call with a key runs, and later ones get its answer.

A key is used up in the step in which its call has its effect, and nothing can undo the call afterwards. So the stored
answer stays true.

Only an ``@undoable`` method, such as ``put``, may wait with a key, because it has no effect until it returns. Several
calls may wait with one key, each with its own timeout. The first that returns uses the key up, and the others get its
answer in the same step.

An async method may have effects before it is suspended. So its key is taken from the start, and a repeat waits for the
same task. The key gets the answer when the task ends, even if it is cancelled or has no caller any more.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from concoord_ray import coroutines
from concoord_ray.config import Config
from concoord_ray.errors import IdempotencyError, Overloaded, ResultTooLarge
from concoord_ray.protocol.callers import Owner
from concoord_ray.protocol.commands import REFUSED, Call, CallKey, MethodFlag, Outcome
from concoord_ray.runtime.context import CallContext, ReadOnlyEffects, Waiter
from concoord_ray.runtime.methods import key_refusal
from concoord_ray.runtime.waiting import PARKED
from concoord_ray.state_machine.calls import Calls
from concoord_ray.state_machine.divergence_checks import note_run
from concoord_ray.state_machine.quarantine_modes import keep_release
from concoord_ray.state_machine.tables.answers import Answer, raised, refuse, run, value
from concoord_ray.state_machine.tables.idempotency_keys import UsedKey, WaitingKey
from concoord_ray.state_machine.tables.keyed_objects import FAMILY_METHODS
from concoord_ray.state_machine.tables.sessions import Session

#: Takes (session, seq, object id, method, result), and returns the call's answer. Returns None if the call is parked or
#: answered already.
Finish = Callable[[Session, int, int, str, Any], "Answer | None"]


class IdempotentCalls:
    """The handler of calls that have an idempotency key."""

    def __init__(self, calls: Calls, config: Config, finish: Finish) -> None:
        self._calls = calls
        self._config = config
        self._finish = finish
        calls.keep_keyed = self._woken
        calls.store_keyed = self._store

    def call(self, session: Session, seq: int, command: Call, key: CallKey) -> Answer | None:
        """Return the answer that is stored for ``key``. If the key is new, execute the call; return None if it waits.

        A refusal does not use up a key, whether it is the ensemble's, as during a quarantine, or the exception of an
        ``@undoable`` method, such as ``queue.Full``. A release that ``keep_release`` stores for a frozen group uses up
        its key when the group thaws.
        """
        state = self._calls.state
        config = self._config
        state.keys.expire(state.time_ns, config.idempotency_ttl_s)
        used = state.keys.find(command.object_id, key.text)
        info = state.objects.info(command.object_id)
        flags = None if info is None else info.methods.get(command.method, FAMILY_METHODS.get(command.method))
        if used is not None:
            if self._would_leave_held(session, command, flags or 0):
                return _still_held(command.method, key)
            return self._answer_again(used, command, key)
        if flags is None:  # There is no such object, or no such method, and the answer says so.
            return self.read(session, seq, command)
        if (error := key_refusal(command.method, flags)) is not None:  # The handle is older than an upgrade.
            return refuse(error)
        tasks = state.objects[command.object_id].tasks
        if tasks is not None and key.text in tasks.keyed and state.objects.find_usable(command.object_id):
            return self._wait_again(session, seq, command, key, tasks.keyed[key.text])
        n_keys = len(state.keys) + len(state.waiting_keys)
        if n_keys >= config.max_idempotency_keys and not state.waiting_keys.find(command.object_id, key.text):
            text = (
                f"The ensemble has {n_keys} idempotency keys, and max_idempotency_keys is "
                f"{config.max_idempotency_keys}. This call was not executed. Try again when older keys have expired; "
                f"or raise the limit with concoord.restart(max_idempotency_keys=...), or shorten idempotency_ttl_s."
            )
            return refuse(Overloaded(text))
        if state.quarantines.cases and keep_release(self._calls, session.id, seq, command):
            return value(None)
        is_undoable = bool(flags & MethodFlag.UNDOABLE)
        if flags & MethodFlag.READONLY:
            answer = self.read(session, seq, command)
        elif (executed := self._execute(session, seq, command, may_wait=is_undoable)) is not None:
            answer = executed
        else:
            if (task := self._task_of(session.parked[seq])) is not None:
                task.take_key(key)
            else:
                state.waiting_keys.add(WaitingKey(session.id, seq, command.object_id, command.method, key))
            return None
        is_declined = is_undoable and answer.outcome is Outcome.RAISED
        if answer.outcome is not REFUSED and not is_declined:
            self._store(command, key, answer)
        return answer

    def _wait_again(
        self, session: Session, seq: int, command: Call, key: CallKey, task: coroutines.CallTask
    ) -> Answer | None:
        """Let the repeat of an async call wait for the task of the first."""
        if (refusal := _other_call(task.method, task.key.fingerprint, command.method, key)) is not None:
            return refusal
        context = CallContext(self._calls, session.id, seq, command.owner, command.object_id, command)
        context.method = command.method
        result = run(context, task.owner.park, (task,))
        return self._finish(session, seq, command.object_id, command.method, result)

    def _task_of(self, waiter: Waiter) -> coroutines.CallTask | None:
        """Return the task for which a parked call waits; None if it waits in something else."""
        return waiter.note if waiter.primitive is self._calls.state.objects[waiter.object_id].tasks else None

    def _would_leave_held(self, session: Session, command: Call, flags: int) -> bool:
        """Return whether a call is a release whose caller holds a grant in the object's group.

        A retried task acquires again before it repeats its release. That release is meant for the new grant, so the
        stored answer would be false. A call with a receipt names its grant, and leaves no such doubt.
        """
        state = self._calls.state
        group = state.objects.group(command.object_id)
        is_release = flags & MethodFlag.GIVES_BACK and not flags & MethodFlag.BY_RECEIPT
        if not is_release or group is None:
            return False
        scope = Owner(session.id, command.owner).scope
        if group.frozen is not None:
            return any(holder == scope for holder, _ in group.frozen.holdings)
        return any(map(group.has, session.holdings.get(scope, ())))

    def _woken(self, call: WaitingKey, answer: Answer) -> None:
        """Answer a call that has waited with a key, without grants, so that cancelling the call undoes nothing."""
        state = self._calls.state
        state.grants.pop((call.session, call.seq), None)
        self._calls.keep(state.sessions[call.session], call.seq, answer)
        if answer.outcome is not Outcome.RAISED:
            self._store(call, call.key, answer)

    def _store(self, command: Call | WaitingKey, key: CallKey, answer: Answer) -> None:
        """Store the key of an executed call, with the call's answer, and answer the calls that wait with that key.

        A result above ``max_idempotency_bytes`` or ``max_payload_bytes`` is left out, so that it does not evict the
        results of other keys.
        """
        state = self._calls.state
        config = self._config
        fits = len(answer.payload) <= min(config.max_idempotency_bytes, config.max_payload_bytes)
        call = command.object_id, key.text, command.method, key.fingerprint
        used = UsedKey(*call, state.time_ns, answer.outcome, answer.payload if fits else None)
        self._calls.use_key(used)
        state.keys.trim_results(config.max_idempotency_bytes)
        # These calls leave without the hook ``_gone``. Their primitive is serving its waiters, and goes on doing so.
        for other in state.waiting_keys.find(command.object_id, key.text):
            session = state.sessions[other.session]
            waiter = session.parked[other.seq]
            waiter.queue.remove(waiter)
            self._calls.unpark(session, other.seq)
            self._calls.keep(session, other.seq, self._answer_again(used, other, other.key))

    def _answer_again(self, used: UsedKey, command: Call | WaitingKey, key: CallKey) -> Answer:
        if (refusal := _other_call(used.method, used.fingerprint, command.method, key)) is not None:
            return refusal
        if used.payload is None:
            text = (
                f"The call of {used.method} with the idempotency key {key.text!r} was executed earlier, and is not "
                f"executed again. But its result or exception is not kept: it exceeded max_frame_bytes, or the results "
                f"of all keys exceeded max_idempotency_bytes ({self._config.max_idempotency_bytes}). Look at the "
                f"object instead."
            )
            return refuse(ResultTooLarge(text))
        return Answer(used.outcome, used.payload)

    def read(self, session: Session, seq: int, command: Call) -> Answer:
        """Run a ``@readonly`` method. It need not be deterministic, so the replicas do not compare its result.

        But a cache or an idempotency key may keep what it has computed, so it counts as a run of the object's code.
        """
        methods = self._calls.state.methods
        context = CallContext(ReadOnlyEffects(self._calls), session.id, seq, command.owner, command.object_id)
        result = methods.call(context, command)
        if type(result) is not Answer or result.outcome is not Outcome.REFUSED:
            note_run(self._calls.state, command.object_id, command.method, self._calls.marker.entry)
        return result if type(result) is Answer else methods.encode_result(command.object_id, result)

    def _execute(self, session: Session, seq: int, command: Call, *, may_wait: bool) -> Answer | None:
        """Run a method, and return an answer without grants, so that cancelling the call undoes nothing.

        Return None if the call waits.
        """
        calls = self._calls
        context = CallContext(calls, session.id, seq, command.owner, command.object_id, command)
        held_before = set(session.holdings.get(context.owner.scope, ()))
        calls.is_idempotent = True
        result = calls.state.methods.call(context, command)
        calls.is_idempotent = False
        if result is PARKED and seq in session.parked and (may_wait or self._task_of(session.parked[seq]) is not None):
            return None
        if seq in session.parked and type(result) is not Answer:
            calls.withdraw((session.parked[seq],))
            result = _not_with_key(command.method, "began to wait", "blocking")
        newly_held = session.holdings.get(context.owner.scope, {}).keys() - held_before
        taken = [each for each in calls.state.grants.pop((session.id, seq), ()) if each.primitive in newly_held]
        if taken and not context.may_wait:  # With ``may_wait``, a grant is only the means to undo a put.
            calls.give_back(taken)
            result = _not_with_key(command.method, "took something for its caller, which was given back", "takes")
        answer = self._finish(session, seq, command.object_id, command.method, result) or session.answers[seq]
        return Answer(answer.outcome, answer.payload, output=answer.output)


def _other_call(first_method: str, first_fingerprint: bytes, method: str, key: CallKey) -> Answer | None:
    """Return the refusal for a call that is no repeat of the first call with its key; None if it is one."""
    if first_method == method and first_fingerprint == key.fingerprint:
        return None
    other = "with other arguments" if first_method == method else f"and not of {method}"
    text = (
        f"The idempotency key {key.text!r} was used on this object for a call of {first_method}, {other}. This "
        f"call was not executed. Give each operation a key of its own, and repeat a call with equal arguments."
    )
    return refuse(IdempotencyError(text))


def _still_held(method: str, key: CallKey) -> Answer:
    """Return the refusal of a release whose key is used up, and whose caller still holds a grant."""
    text = (
        f"The idempotency key {key.text!r} was used by an earlier call, so this call of {method} was not executed. But "
        f"this process or Ray task holds a grant of the object, or of one that is linked with it, and that grant stays "
        f"held. Release without a key what you have acquired yourself."
    )
    return refuse(IdempotencyError(text))


def _not_with_key(method: str, what: str, decorator: str) -> Answer:
    """Return the error for an idempotent call whose method waited or acquired a grant, but lacks ``decorator``."""
    text = (
        f"{method} {what}. A call with an idempotency key cannot do that. The method's other changes remain. Mark it "
        f"with @concoord.{decorator}, and call it without a key."
    )
    return raised(IdempotencyError(text))
