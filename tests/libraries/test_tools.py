"""Programs with tools that patch or inspect their process, each beside a plain actor. Nothing leaves this machine."""

from __future__ import annotations

import importlib.util
import re
import textwrap
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import ray

import concoord_ray as concoord
from tests.integration.conftest import INIT_TIMEOUT_S
from tests.integration.drivers import Driver

pytestmark = [pytest.mark.ray, pytest.mark.weekly]

Run = Callable[..., Driver]

_CONNECT = """
    import ray
    from tests.libraries import workload
    ray.init(log_to_driver=False)
"""

#: By module: what a program does first, and what it does with the tool once it is connected.
TOOLS = {
    "nest_asyncio": (
        "import nest_asyncio; nest_asyncio.apply()",
        """
        import asyncio
        workload.check()
        tally = workload.Replicated.remote()
        async def nested():
            return asyncio.run(tally.add.aio(1))
        assert asyncio.run(nested()) == 1
        """,
    ),
    "sentry_sdk": (
        """
        import sentry_sdk
        from sentry_sdk.integrations.ray import RayIntegration
        class Nowhere(sentry_sdk.transport.Transport):
            def capture_envelope(self, envelope):
                pass
        def start_sentry():
            sentry_sdk.init("http://key@127.0.0.1/1", transport=Nowhere, integrations=[RayIntegration()])
        start_sentry()
        """,
        """
        assert workload.square.remote.__module__.startswith("sentry_sdk")
        ray.shutdown()  # Now the workers have Sentry too, and so has the dispatcher, which rebuilds each task.
        ray.init(log_to_driver=False, runtime_env={"worker_process_setup_hook": start_sentry})
        workload.check()
        """,
    ),
    "gevent": (
        "from gevent import monkey; monkey.patch_all(thread=False, queue=False)",
        """
        import gevent
        workload.check()
        tally, lock = workload.Replicated.remote(), concoord.Lock.remote()
        def add():
            gevent.sleep(0.05)
            with lock:
                return tally.add(1)
        greenlets = gevent.joinall([gevent.spawn(add) for _ in range(4)], timeout=60, raise_error=True)
        assert sorted(greenlet.value for greenlet in greenlets) == [1, 2, 3, 4]
        """,
    ),
    "streamlit": (
        "from streamlit.testing.v1 import AppTest",
        """
        def page():
            import ray, streamlit as st
            from tests.libraries.workload import Actor, Replicated
            @st.cache_resource
            def actor():
                return Actor.remote()
            @st.cache_resource
            def board():
                return Replicated.remote()
            st.session_state.board = board()
            st.text(ray.get([actor().add.remote(1), st.session_state.board.add.remote(1)]))
        app = AppTest.from_function(page, default_timeout=90).run().run()
        assert not app.exception, app.exception
        assert app.text[0].value == "[2, 2]"
        """,
    ),
    "gradio": (
        """
        import os
        os.environ.update(GRADIO_ANALYTICS_ENABLED="False", HF_HUB_OFFLINE="1", HF_HUB_DISABLE_TELEMETRY="1")
        import gradio, gradio_client
        """,
        """
        for handle in workload.Actor.remote(), workload.Replicated.remote():
            async def add(amount, tally):
                return await tally.add.remote(amount)
            with gradio.Blocks() as app:
                number = gradio.Number(precision=0)
                number.submit(add, [number, gradio.State(handle)], number, api_name="add")
            _, url, _ = app.launch(server_name="127.0.0.1", prevent_thread_lock=True, quiet=True, ssr_mode=False)
            client = gradio_client.Client(url, verbose=False)
            assert [client.predict(2, api_name="/add") for _ in range(2)] == [2, 4]
            client.close()
            app.close()
        """,
    ),
    "hydra": (
        "import hydra",
        """
        import argparse, sys
        argparse.ArgumentParser._check_help = lambda *_: None  # Python 3.14 refuses a help text of Hydra 1.3.
        class Trial:
            def __init__(self, config):
                self.config = config
            def steps(self):
                return self.config.steps
        @hydra.main(version_base=None)
        def main(config):
            for cls in ray.remote(num_cpus=0)(Trial), concoord.replicated(Trial):
                assert ray.get(cls.remote(config).steps.remote()) == config.epochs
            assert hydra.utils.instantiate(config.tally).add(1) == config.epochs + 1
        sys.argv += ["--multirun", "hydra.job.chdir=True", "+epochs=1,2", "+steps=${epochs}", "+tally.total=${epochs}"]
        sys.argv += ["+tally._target_=tests.libraries.workload.Replicated.remote"]
        main()
        """,
    ),
    "structlog": (
        "import structlog; log = structlog.get_logger()",
        """
        import asyncio
        class Orders:
            def __init__(self):
                self.log = log.bind(shop="tea")
            async def place(self, order):
                with structlog.contextvars.bound_contextvars(order=order):
                    log.info("placing")
                    await asyncio.sleep(0.05)
                    self.log.info("placed")
                    return structlog.contextvars.get_contextvars()
        for cls in ray.remote(num_cpus=0)(Orders), concoord.replicated(Orders):
            assert ray.get(cls.remote().place.remote(7)) == {"order": 7}
        concoord.backup("backup")
        """,
    ),
}


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    ray.init(address="local", num_cpus=4, include_dashboard=False, log_to_driver=False)
    try:
        concoord.init(timeout_s=INIT_TIMEOUT_S)
        yield ray.get_runtime_context().gcs_address
        concoord.shutdown()
    finally:
        ray.shutdown()


@pytest.fixture
def run(address: str, tmp_path: Path) -> Iterator[Run]:
    """Runs the parts of a script, which must succeed without a warning of ours. Skips the test without the tool."""
    started: list[Driver] = []

    def run_script(tool: str, *parts: str, python: tuple[str, ...] = (), cluster: str = address) -> Driver:
        if importlib.util.find_spec(tool) is None:  # An import might patch this process.
            pytest.skip(f"{tool} is not installed")
        (tmp_path / "program.py").write_text("\n".join(map(textwrap.dedent, parts)))
        started.append(driver := Driver(*python, "program.py", cwd=tmp_path, RAY_ADDRESS=cluster))
        driver.finish(2 * INIT_TIMEOUT_S)
        assert not re.search("concoord: |Warning: a method|NondeterminismWarning", driver.stderr()), driver.stderr()
        return driver

    yield run_script
    for driver in started:
        driver.close()


@pytest.mark.parametrize("order", ["before", "after"])
@pytest.mark.parametrize("tool", TOOLS)
def test_a_program_works_beside(run: Run, tool: str, order: str) -> None:
    start, use = TOOLS[tool]
    ours = "import concoord_ray as concoord; concoord.replicated, concoord.durable_map"
    run(tool, *((start, ours) if order == "before" else (ours, start)), _CONNECT, use)


def test_an_import_that_applies_nest_asyncio_leaves_other_objects_alone(run: Run) -> None:
    run(
        "nest_asyncio",
        """
        import asyncio, ray, concoord_ray as concoord
        from tests.libraries import workload
        class Gate:
            def __init__(self):
                self.opened = asyncio.Future()
            async def wait(self):
                return await self.opened, isinstance(self.opened, asyncio.Future)
            def open(self):
                self.opened.set_result("open")
        ray.init(log_to_driver=False)
        concoord.init("nested")
        gate = concoord.replicated(Gate).options(ensemble="nested").remote()
        waiting = gate.wait.remote()
        tallies = [workload.Actor.remote(), workload.Replicated.options(ensemble="nested").remote()]
        tallies[1].load("tests.libraries.nesting")  # An async actor cannot: nest_asyncio refuses uvloop.
        for tally in tallies:
            assert workload.use(tally) == [1, 10, 14]
        concoord.restart("nested")  # The new executors load a snapshot, and do not import the library.
        gate.open()
        assert ray.get(waiting) == ("open", True)
        assert workload.use(tallies[1]) == [15, 24, 28]
        concoord.shutdown("nested")
        """,
    )


def test_patches_of_gevent_that_would_hang_the_program_are_refused(run: Run) -> None:
    run(
        "gevent",
        "from gevent import monkey; monkey.patch_all(thread=False)",  # With patched threads, ray.init() itself hangs.
        _CONNECT,
        """
        import pytest, concoord_ray as concoord
        with pytest.raises(concoord.ConfigurationError, match="gevent.*thread=False, queue=False"):
            workload.Replicated.remote().add(1)
        """,
    )


_SHOP = """
    import asyncio, os, typing, nest_asyncio, ray, sentry_sdk, structlog, wrapt, concoord_ray as concoord
    from beartype import beartype
    from deprecated import deprecated
    from loguru import logger
    from sentry_sdk.integrations.ray import RayIntegration
    from typeguard import typechecked
    nest_asyncio.apply()
    sentry_sdk.init(integrations=[RayIntegration()])  # Without a DSN it sends nothing.
    log = structlog.get_logger()
    @wrapt.decorator
    def doubled(wrapped, instance, args, kwargs):
        return wrapped(2 * args[0])
    @ray.remote(num_cpus=0)
    def price(number):
        return 10 * number
    class Shop:
        @doubled
        async def wrapped(self, number):
            return await price.options(max_retries=1).remote(number)
        @logger.catch(default="caught")
        async def logged(self, number):
            logger.info("dividing")
            return 1 / await asyncio.sleep(0.05, number)
        @beartype
        def checked(self, numbers: list[int]) -> int:
            return sum(numbers)
        @beartype
        @typing.no_type_check
        async def exempt(self, number: int) -> int:
            return await asyncio.sleep(0.05, number)
        @deprecated(reason="use checked")
        def older(self, number):
            return number
        @typechecked
        def guarded(self, number: int) -> int:
            return number
    @concoord.replicated
    class Visits:
        def __init__(self):
            self.count = 0
            self.logger = logger.bind(shop="tea")
        @wrapt.synchronized
        def add(self):
            log.info("visit")
            logger.info("visit")
            self.logger.info("visit")
            self.count += 1
            return self.count
    def results(shop):
        calls = (shop.logged, 0), (shop.checked, [1, 2]), (shop.exempt, 4), (shop.guarded, 5)
        return ray.get([method.remote(argument) for method, argument in calls])
    ray.init()
    assert results(ray.remote(num_cpus=0)(type("Actor", (Shop,), {})).remote()) == ["caught", 3, 4, 5]
    os.environ["CONCOORD_ENSEMBLE"] = "shop"
    concoord.init(storage="state", timeout_s=150)
    shop = concoord.replicated(Shop).options(name="shop", get_if_exists=True).remote()
    assert results(shop) == ["caught", 3, 4, 5]
    assert shop.wrapped(1) == 20
    assert shop.older(6) == 6
    assert concoord.durable_map(price, [1], name="prices") == {1: 10}
    visits = Visits.options(name="visits", get_if_exists=True).remote()
    concoord.upgrade(visits, Visits)
    assert visits.add() == number_of_run
    concoord.upgrade(visits, Visits, force=True)  # What the logger has cached meanwhile is no change of a global.
    concoord.shutdown("shop")
"""


def test_an_application_with_decorators_runs_again_from_its_storage(run: Run) -> None:
    for number in 1, 2:
        stderr = run("loguru", f"number_of_run = {number}", _SHOP).stderr()
        assert re.search(r"\(Shop\).*ZeroDivisionError", stderr), "loguru's output reaches the caller"


@pytest.mark.parametrize(
    ("tool", "decorator", "error"),
    [
        ("pydantic", "pydantic.validate_call", "Shop.wait cannot.*@pydantic.validate_call.*Move the decorator"),
        ("opentelemetry.trace", "opentelemetry.trace.get_tracer('').start_as_current_span('s')", "Shop.wait.*_span"),
        ("loguru", "(loguru.logger.add('file.log') and loguru.logger.catch)", "Shop.wait cannot.*logger.catch"),
        ("beartype", "beartype.beartype", "wait cannot.*beartype.*no_type_check"),
        ("typeguard", "typeguard.typechecked", "wait cannot.*typeguard.*Remove @typechecked"),
    ],
)
def test_a_decorator_that_cannot_work_is_named(run: Run, tool: str, decorator: str, error: str) -> None:
    script = f"""
        import asyncio, pytest, ray, {tool}, concoord_ray as concoord
        class Shop:
            @{decorator}
            async def wait(self, number: int) -> int:
                return await asyncio.sleep(0, number)
        ray.init(log_to_driver=False)
        with pytest.raises((TypeError, concoord.NotDeterministic), match={error!r}):
            concoord.replicated(Shop).remote()
    """
    run(tool, script)


def test_a_marimo_notebook(run: Run) -> None:
    run(
        "marimo",
        """
        import marimo
        app = marimo.App()
        @app.cell
        def _():
            import asyncio, pytest, ray, concoord_ray as concoord
            ray.init(log_to_driver=False)
            _private = public = 2
            class Good:
                def plain(self):
                    return _private
                async def wait(self):
                    return await asyncio.sleep(0.05, public)
            class Bad:
                async def wait(self):
                    return await asyncio.sleep(0.05, _private)
            for cls in ray.remote(num_cpus=0)(Good), concoord.replicated(Good):
                handle = cls.remote()
                assert ray.get([handle.plain.remote(), handle.wait.remote()]) == [2, 2]
            with pytest.raises(concoord.NotDeterministic, match="marimo.*without a leading underscore"):
                concoord.replicated(Bad)
        app.run()
        """,
    )


def test_coverage_measures_the_subprocesses_too(run: Run, tmp_path: Path) -> None:
    (tmp_path / ".coveragerc").write_text("[run]\npatch = subprocess\ninclude = */libraries/*\n")
    script = _CONNECT.replace("ray.init(", "ray.init(num_cpus=4, include_dashboard=False, ")
    use = """
        import coverage
        assert ray.get(ray.remote(lambda: coverage.Coverage.current() is not None).remote())
        workload.check()
    """
    run("coverage", script, use, python=("-m", "coverage", "run"), cluster="local")
