"""Proxies call an ensemble's objects by the address of an endpoint, without Ray."""

from __future__ import annotations

import contextlib
import os
import pickle
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import CancelledError, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import msgspec
import pytest

from concoord_ray import objects
from concoord_ray.cli.classic import proxy_session
from concoord_ray.cli.classic.join_ticket import Endpoint
from concoord_ray.cli.classic.proxy import Proxy
from concoord_ray.cli.classic.proxy_session import connect
from concoord_ray.errors import (
    ConfigurationError,
    GrantLost,
    IdempotencyError,
    NoSuchObject,
    OutcomeUnknown,
    SessionExpired,
)
from concoord_ray.paxos.messages import Role
from concoord_ray.protocol.commands import About, Call, Lookup, ObjectInfo
from concoord_ray.runtime.context import executing
from concoord_ray.runtime.signatures import wait_parameters
from tests.executor.state_machine.log import creation
from tests.integration.waiting import until
from tests.support.members import Members, members

PATIENCE_S = 20.0
ROOT = str(Path(__file__).parents[3])


class Semaphore(Proxy):
    """A proxy as written by ``concoord object``."""

    def acquire(self) -> Any:
        return self._concoord_call("acquire", (), {})

    def release(self) -> Any:
        return self._concoord_call("release", (), {})


class Overdrawn(Exception):
    def __init__(self, account: str, missing: int) -> None:
        super().__init__(f"{account} lacks {missing}")
        self.missing = missing


class Account:
    def __init__(self, balance: int = 0) -> None:
        if balance < 0:
            raise Overdrawn("a new account", -balance)
        self.balance = balance

    def withdraw(self, amount: int) -> int:
        if amount > self.balance:
            raise Overdrawn("it", amount - self.balance)
        self.balance -= amount
        return self.balance

    def itself(self) -> Any:
        return self


class Served:
    """An ensemble with one object, and an endpoint for it."""

    def __init__(self, ensemble: Members, info: ObjectInfo | None, port: int = 0) -> None:
        self.ensemble = ensemble
        self.endpoint = Endpoint("127.0.0.1", port, lambda: ensemble.ticket(info))
        self.port = self.endpoint.address[1]
        self.where = f"127.0.0.1:{self.port}"


@contextlib.contextmanager
def serving(cls: type, *args: Any, port: int = 0, **settings: Any) -> Iterator[Served]:
    with members(**settings) as ensemble:
        served = Served(ensemble, ensemble.create(cls, *args, name=f"{cls.__name__.lower()}.{cls.__name__}"), port)
        try:
            yield served
        finally:
            served.endpoint.close()
            proxy_session._close_all()


def test_a_proxy_of_the_tutorials_semaphore_works() -> None:
    with serving(objects.Semaphore, 1) as served:
        semaphore = Semaphore(served.where)
        assert semaphore.acquire() is True
        assert (repr(semaphore), str(semaphore)) == ("<DSemaphore count=0>", "<DSemaphore count=0>")
        assert semaphore.release() is None
        assert repr(semaphore) == "<DSemaphore count=1>"


def test_a_waiting_acquire_ends_when_another_call_releases() -> None:
    with serving(objects.Semaphore, 1) as served:
        semaphore = Semaphore(served.where)
        semaphore.acquire()
        waiting = semaphore._concoord_submit("acquire", (), {})
        semaphore.release()
        assert waiting.result(PATIENCE_S) is True


def test_the_calls_of_a_proxy_report_their_lines() -> None:
    with serving(objects.Lock) as served:
        lock = Proxy(served.where)
        with lock:
            lock._concoord_submit("acquire", (), {})
            seen = lock._concoord_call("inspect", (), {})
        (holder,), (waiting,) = seen.holders, seen.waiting
        assert (holder.file, waiting.file, waiting.line, waiting.is_blocked) == (
            __file__,
            __file__,
            holder.line + 1,
            False,
        )


def test_a_proxy_puts_a_value_that_only_it_can_unpickle() -> None:
    class Local:
        def __reduce__(self) -> Any:
            return _outside_of_replicas, ()

    with serving(objects.Queue) as served:
        queue = Proxy(served.where)
        queue._concoord_call("put", (Local(),), {})
        assert queue._concoord_call("get", (), {}) is True


def _outside_of_replicas() -> bool:
    return executing() is None


def test_a_proxy_can_submit_many_calls_at_once() -> None:
    with serving(objects.Counter) as served:
        counter = Proxy(served.where)
        sent = [counter._concoord_submit("increment", (), {}) for _ in range(1000)]
        assert max(future.result(PATIENCE_S) for future in sent) == 1000
        assert counter._concoord_call("getvalue", (), {}) == 1000


def test_a_proxys_reads_stay_between_the_writes_that_it_has_submitted() -> None:
    with serving(objects.Counter) as served:
        counter = Proxy(served.where)
        for count in range(2, 100, 2):
            counter._concoord_submit("increment", (), {})
            between = counter._concoord_submit("getvalue", (), {})
            counter._concoord_submit("increment", (), {})
            assert (counter._concoord_call("getvalue", (), {}), between.result(PATIENCE_S)) == (count, count - 1)


def test_a_cancelled_future_withdraws_its_call() -> None:
    with serving(objects.Semaphore, 0) as served:
        semaphore = Proxy(served.where)
        left, stays = (semaphore._concoord_submit("acquire", (), {}) for _ in range(2))
        assert left.cancel()
        semaphore._concoord_call("release", (), {})
        assert stays.result(PATIENCE_S) is True
        with pytest.raises(CancelledError):
            left.result(PATIENCE_S)


def test_exceptions_of_methods_keep_their_type_and_attributes() -> None:
    with serving(Account, 5) as served:
        account = Proxy(served.where)
        with pytest.raises(Overdrawn, match="it lacks 2") as raised:
            account._concoord_call("withdraw", (7,), {})
        assert raised.value.missing == 2
        with pytest.raises(Overdrawn):
            account._concoord_submit("withdraw", (), {"amount": 7}).result(PATIENCE_S)


def test_concoordinit_constructs_the_object_again() -> None:
    with serving(objects.Semaphore, 0) as served:
        semaphore = Semaphore(served.where)
        waiting = semaphore._concoord_submit("acquire", (), {})
        semaphore.__concoordinit__(3)
        with pytest.raises(NoSuchObject, match="constructed again"):
            waiting.result(PATIENCE_S)
        assert repr(semaphore) == "<DSemaphore count=3>"


def test_concoordinit_changes_nothing_if_the_constructor_raises() -> None:
    with serving(Account, 5) as served:
        account = Proxy(served.where)
        with pytest.raises(Overdrawn):
            account.__concoordinit__(-1)
        assert account._concoord_call("withdraw", (1,), {}) == 4


def test_the_default_repr_has_no_memory_address() -> None:
    with serving(Account) as served:
        assert repr(Proxy(served.where)).endswith("test_proxy.Account object>")


def test_a_process_has_one_connection_to_an_ensemble() -> None:
    with serving(objects.Counter) as served:
        assert connect(served.where) is connect(f"127.0.0.1:1,{served.where}")


def test_a_proxy_of_a_key_follows_the_key_as_a_handle_does() -> None:
    with serving(objects.Counter) as served:
        client = served.ensemble.client
        family = client.call(msgspec.structs.replace(creation(objects.Event, name="events"), is_family=True)).object_id
        client.call(Call(family, "set", "main", b"", family_keys=((family, "1"),)))
        other = Served(served.ensemble, client.call(Lookup("events[1]"), readonly=True))
        event = Proxy(other.where)
        assert [event._concoord_call(method, (), {}) for method in ("is_set", "clear", "is_set")] == [True, None, False]
        other.endpoint.close()


def test_an_endpoint_without_an_object_gives_the_only_named_one() -> None:
    with serving(objects.Counter) as served:
        other = Served(served.ensemble, None)
        assert Proxy(other.where)._concoord_call("increment", (), {}) == 1
        served.ensemble.create(objects.Counter, name="another")
        with pytest.raises(ConfigurationError, match="2 that have names"):
            Proxy(other.where)
        other.endpoint.close()


def test_a_proxy_of_a_lock_is_a_context_manager() -> None:
    with serving(objects.Lock) as served:
        lock = Proxy(served.where)
        with lock:
            assert lock._concoord_call("locked", (), {})
        assert not lock._concoord_call("locked", (), {})
    with (
        serving(objects.Counter) as served,
        pytest.raises(TypeError, match="not a context manager"),
        Proxy(served.where),
    ):
        pass


def test_a_proxy_gives_grants_and_follows_the_rule_for_calls_that_name_none() -> None:
    with serving(objects.Semaphore) as served, ThreadPoolExecutor(1) as pool:
        call = Proxy(served.where)._concoord_call
        with (grant := call("holding", (), {"ttl": 600})):
            assert call("extend", (600,), {}) is pool.submit(grant.extend, 600).result(20) is True
            with pytest.raises(RuntimeError, match="not known which grant"):
                pool.submit(call, "extend", (600,), {}).result(20)
            pool.submit(pickle.loads(pickle.dumps(grant)).extend, 600).result(20)
        call("release", (), {})
        for _ in range(2):
            call("acquire", (), {"ttl": 600})
        pool.submit(call, "release", (), {}).result(20)
        assert call("value", (), {}) == 1


def test_a_proxy_runs_wait_for_and_holding_in_the_caller() -> None:
    with serving(objects.Condition) as served:
        condition, looks = Proxy(served.where), []
        with condition:
            assert not condition._concoord_call("wait_for", (lambda: looks.append("here"),), {"timeout": 0.05})
        assert len(looks) > 1
    with serving(objects.Lock) as served:
        lock = Proxy(served.where)
        with lock._concoord_call("holding", (), {"name": "a test"}) as token:
            assert token == 1


def test_a_proxy_is_pickled_without_its_token() -> None:
    with serving(objects.Counter) as served:
        guarded = Endpoint("127.0.0.1", 0, served.ensemble.ticket, token="open sesame")
        counter = Proxy(f"127.0.0.1:{guarded.address[1]}", token="open sesame")
        pickled = pickle.dumps(counter)
        assert b"sesame" not in pickled
        again = pickle.loads(pickled)
        assert again._concoord_call("increment", (), {}) == 1
        assert again.concoord_reference() == counter.concoord_reference()
        guarded.close()


# Proxies whose ensemble starts later, moves or is replaced.


def test_a_proxy_waits_for_its_ensemble_to_start() -> None:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    with ThreadPoolExecutor() as pool:
        coming = pool.submit(Proxy, f"127.0.0.1:{port}")
        with serving(objects.Counter, port=port):
            assert coming.result(PATIENCE_S)._concoord_call("increment", (), {}) == 1


def test_a_proxy_follows_moved_members_without_its_endpoint() -> None:
    with serving(objects.Counter, replicas=2) as served:
        counter, ensemble = Proxy(served.where), served.ensemble
        client = connect(served.where).client
        served.endpoint.close()

        def move(role: Role, index: int) -> None:
            """Restart a member at another address, and wait until the client knows it."""
            ensemble.stop(role, index)
            counter._concoord_call("increment", (), {})
            ensemble.start(role, index)
            moved = ensemble.roles[role, index].messenger.me
            until(lambda: client.directory.members_of(role).get(index) == moved)
            until(lambda: all(ensemble.applied_slots()))

        move(Role.REGISTRY, 0)  # The client can learn of it from replicas only.
        move(Role.REPLICA, 0)
        move(Role.REPLICA, 1)
        assert counter._concoord_call("increment", (), {}) == 4


def test_a_proxy_switches_to_the_ensemble_that_replaces_the_first() -> None:
    with serving(objects.Semaphore, 0) as first:
        semaphore = Semaphore(first.where)
        waiting = semaphore._concoord_submit("acquire", (), {})
        first.endpoint.close()
        first.ensemble.stop(Role.REPLICA, 0)
        with serving(objects.Semaphore, 5, port=first.port):
            with pytest.raises(OutcomeUnknown):
                waiting.result(PATIENCE_S)
            assert repr(semaphore) == "<DSemaphore count=5>"
        first.ensemble.start(Role.REPLICA, 0)


@contextlib.contextmanager
def passed_on(first: Served, *, is_recovery: bool) -> Iterator[None]:
    """Have other members go on with the state, behind the same address."""
    with members(after=first.ensemble, is_recovery=is_recovery) as following:
        first.endpoint.close()
        first.ensemble.stop(Role.REPLICA, 0)
        first.ensemble.stop(Role.REGISTRY, 0)
        with contextlib.closing(Served(following, None, first.port).endpoint):
            yield
            proxy_session._close_all()


def test_a_proxy_keeps_its_session_through_a_hand_over() -> None:
    with serving(objects.Semaphore, 1) as first:
        semaphore = Semaphore(first.where)
        semaphore.acquire()
        waiting = semaphore._concoord_submit("acquire", (), {})
        semaphore._concoord_call("inspect", (), {})
        with passed_on(first, is_recovery=False):
            semaphore.release()
            assert waiting.result(PATIENCE_S) is True


def test_a_proxy_reports_a_sudden_loss_once_and_goes_on() -> None:
    with serving(objects.Lock) as first, contextlib.ExitStack() as block:
        lock, client = Proxy(first.where), connect(first.where).client
        block.enter_context(lock)
        with passed_on(first, is_recovery=True):
            until(lambda: client.is_gone)
            with pytest.raises(GrantLost, match="sudden loss"):
                block.close()
            assert "Expired" not in repr(lock)
            with pytest.raises(SessionExpired, match=r"kept up to 20\d\d-"), lock:
                pass
            with lock:
                pass


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_proxy_works_in_a_forked_child() -> None:
    with serving(objects.Counter) as served:
        counter = Proxy(served.where)
        child = os.fork()
        if child == 0:
            try:
                os._exit(counter._concoord_call("increment", (), {}))
            finally:
                os._exit(255)  # After an error, the child would go on to run the other tests.
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 1
        assert counter._concoord_call("increment", (), {}) == 2


# Processes without Ray.

WITHOUT_RAY = """
import sys
sys.modules["ray"] = None  # Every import of it fails.
from concoord_ray.cli.classic.proxy import Proxy
proxy = Proxy(sys.argv[1])
"""


def start(script: str, where: str) -> subprocess.Popen[str]:
    environment = {**os.environ, "PYTHONPATH": ROOT}
    command = [sys.executable, "-c", WITHOUT_RAY + script, where]
    return subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment)


def test_a_proxy_needs_neither_ray_nor_the_class_of_its_object() -> None:
    with serving(Account, 5) as served:
        script = 'print(proxy._concoord_call("withdraw", (2,), {}), "tests.cli.classic.test_proxy" in sys.modules)'
        said, _ = start(script, served.where).communicate(timeout=PATIENCE_S)
        assert said == "3 False\n"


def test_a_proxy_does_not_import_ray_for_a_replicated_object_in_a_result() -> None:
    with serving(Account, 5) as served:
        script = """
del sys.modules["ray"]
print(proxy._concoord_call("itself", (), {}).name, "ray" in sys.modules)"""
        said, _ = start(script, served.where).communicate(timeout=PATIENCE_S)
        assert said == "account.Account False\n"


@pytest.mark.parametrize("session_ttl_s", [5.0, 60.0])
def test_a_killed_clients_permit_is_released(session_ttl_s: float) -> None:
    """It is released when the session expires, or at once if a gateway on the same machine sees the process die."""
    with serving(objects.Semaphore, 1, session_ttl_s=session_ttl_s) as served:
        if session_ttl_s > PATIENCE_S:
            served.ensemble.start(Role.GATEWAY, 3)
        holder = start('print(proxy._concoord_call("acquire", (), {}), flush=True); sys.stdin.read()', served.where)
        assert holder.stdout is not None
        assert holder.stdout.readline() == "True\n"
        waiting = Proxy(served.where)._concoord_submit("acquire", (), {})
        holder.send_signal(signal.SIGKILL)
        assert waiting.result(PATIENCE_S) is True
        holder.communicate()


def test_a_proxys_call_with_an_idempotency_key_counts_once() -> None:
    with serving(objects.Counter) as served:
        counter = Proxy(served.where)
        assert [counter.concoord_call_once(key, "increment", 5) for key in "aab"] == [5, 5, 10]
        with pytest.raises(IdempotencyError, match="other arguments"):
            counter.concoord_call_once("a", "increment", 6)


def test_the_timeout_of_a_method_holds_while_the_executor_is_stopped() -> None:
    with members(cancel_timeout_s=0.2) as ensemble:
        info = ensemble.create(objects.Semaphore, 1, name="permits")
        about = About(waits=wait_parameters(objects.Semaphore, info.methods))
        served = Served(ensemble, msgspec.structs.replace(info, about=about))
        with contextlib.ExitStack() as stack:
            stack.callback(proxy_session._close_all)
            stack.callback(served.endpoint.close)
            semaphore, pid = Semaphore(served.where), ensemble.roles[Role.REPLICA, 0]._supervisor._executor.pid
            os.kill(pid, signal.SIGSTOP)
            try:
                submitted = semaphore._concoord_submit("acquire", (), {"timeout": 0.01})
                with pytest.raises(OutcomeUnknown):
                    semaphore._concoord_call("acquire", (False,), {})
                assert isinstance(submitted.exception(PATIENCE_S), OutcomeUnknown)
            finally:
                os.kill(pid, signal.SIGCONT)
            assert semaphore.acquire() is True
