"""``durable_map`` refuses to reuse the results of edited code or other variables, and accepts unchanged source."""

from __future__ import annotations

import itertools
import re
import sys
import types
from functools import partial

import pytest

import concoord_ray as concoord
from concoord_ray.api.durable_map import durable_maps
from concoord_ray.api.durable_map.map_source import source_of

HEAD = """
import argparse, dataclasses, enum, functools, logging, math, pathlib, re, threading
import numpy as np, ray
"""
#: Each program defines ``score``. An edit of ``@`` from 1 to 2 must be reported with these words.
EDITS = {
    "FACTOR = @\ndef score(x): return x * FACTOR": "FACTOR",
    "def score(x): return x * @": "other code",
    "score = lambda x: x * @": "other code",
    "def score(x, factor=@): return x * factor": "score.factor",
    "score = (lambda factor: lambda x: x * factor)(@)": "factor",
    "def helper(x): return x * @\ndef score(x): return [helper(y) for y in x]": "other code",
    "N = @\n@functools.cache\ndef helper(): return N\ndef score(x): return helper()": "N",
    "@ray.remote\ndef helper(x): return @\ndef score(x): return helper.remote(x)": "other code",
    "f = [math.sin, math.cos][@ - 1]\ndef score(x): return f(x)": "other code",
    "STEPS = {'a': lambda x: @}\ndef score(x): return STEPS['a'](x)": "other code",
    "W = np.full(3, @)\ndef score(x): return W * x": "W",
    "P = re.compile('@')\ndef score(x): return P.match(x)": "P",
    "C = {'n': [@], 'lock': threading.Lock()}\ndef score(x): return C['n']": "C",
    "args = argparse.Namespace(n=@)\ndef score(x): return args.n": "args.n",
    "args = argparse.Namespace(n=@)\ndef score(x): return vars(args), args.n": "args",
    "rate = @\ndef score(x): x.config.rate = rate": "rate",
    "class score:\n    _N = @\n    def __call__(self, x): return self._N": "score._N",
    "class Base:\n    def step(self): return @\nclass score(Base):\n    def __call__(self, x): ...": "other code",
    "class M:\n    def __init__(self, n): self.n = n\n    def f(self, x): return self.n\nscore = M(@).f": "M.n",
    "@dataclasses.dataclass\nclass C:\n    n: int = @\ndef score(x): return dataclasses.asdict(C())": "C.n",
    "class K(enum.Enum):\n    A = @\ndef score(x): return K(x)": "K",
    "score = functools.partial(lambda x, f: f(x), f=lambda x: @)": "other code",
    "def times(n): return lambda x: x * n\nscore = functools.partial(map, times(@))": "n",
    "class P:\n    def __init__(self): self.t = {}; self.t['a'] = @\np = P()\ndef score(x): return p.t": "P.t",
    "class P:\n    t = []\n    def put(self, n): self.t.append(n)\nP().put(@)\ndef score(x): return P.t": "P.t",
    "class P:\n    def set(self, n): self.n = n\np = P(); p.set(@)\ndef score(x): return p.n": "P.n",
    "DATA = '/ray/runtime_resources/working_dir_files/_ray_pkg_a/@.csv'\ndef score(x): return DATA": "DATA",
}
#: In these programs that edit cannot change a result.
HARMLESS = [
    "UNUSED = @\ndef unused(): return @\ndef score(x): return x",
    "def score(x):\n    '''Version @.'''\n    return x  # Version @.",
    "CACHE = {0: @}\ndef score(x): return CACHE.setdefault(x, x)",
    "calls = @\ndef score(x):\n    global calls\n    calls += 1",
    "def make(n):\n    def score(x):\n        nonlocal n\n        n += 1\n    return score\nscore = make(@)",
    "args = argparse.Namespace(n=1, verbosity=@)\ndef score(x): return args.n",
    "log = logging.getLogger('@'); lock = threading.Lock()\ndef score(x): log.info(lock)",
    "class M:\n    def __call__(self, x): self.calls += 1\nscore = M(); score.calls = score.unused = @",
    "S = {str(n) for n in range(99)[:: 3 - 2 * @]}\ndef score(x): return x in S",
    "class Api:\n    def get(self): self.calls += 1\napi = Api(); api.calls = @\ndef score(x): api.get()",
    "class Api:\n    seen = [@]\n    def get(self): self.seen.append(0)\ndef score(x): Api().get()",
    "class score:\n    n = @\n    def __init__(self): score.n += 1\n    def __call__(self, x): ...",
    "D = pathlib.Path('/ray/session_@/runtime_resources/working_dir_files/_ray_pkg_@/a')\ndef score(x): D.stat()",
]
_numbers = itertools.count()


@pytest.fixture
def load(tmp_path, monkeypatch):
    def load(text, *, is_in_file=True):
        module = types.ModuleType(f"job{next(_numbers)}")
        monkeypatch.setitem(sys.modules, module.__name__, module)
        file = tmp_path / f"{module.__name__}.py"
        if is_in_file:
            file.write_text(HEAD + text)
        module.__file__ = str(file)
        exec(compile(HEAD + text, file, "exec", dont_inherit=True), vars(module))
        return module

    return load


def edit_of(old, new):
    return durable_maps._object_module().describe_edit("score", source_of(old.score), source_of(new.score))


def filled(text, number):
    return re.sub(r"@(?![a-z])", str(number), text)


@pytest.mark.parametrize("is_in_file", [True, False])
@pytest.mark.parametrize("text", EDITS)
def test_an_edit_is_named_and_unchanged_source_is_not(load, text, is_in_file):
    first, same, edited = (load(filled(text, number), is_in_file=is_in_file) for number in (1, 1, 2))
    assert not edit_of(first, same)
    assert edit_of(first, edited).endswith(f" {EDITS[text]}")


@pytest.mark.parametrize("is_in_file", [True, False])
@pytest.mark.parametrize("text", HARMLESS)
def test_a_harmless_edit_is_accepted(load, text, is_in_file):
    assert not edit_of(*(load(filled(text, number), is_in_file=is_in_file) for number in (1, 2)))


@pytest.mark.parametrize("is_in_file", [True, False])
def test_a_first_docstring_and_type_hints_are_no_edit(load, is_in_file):
    texts = "def score(x):\n    print(x, 1)", "\n\ndef score(x: int) -> None:\n    '''Print.'''\n    print(x, 1)"
    assert not edit_of(*(load(text, is_in_file=is_in_file) for text in texts))


def test_a_fix_may_add_a_helper_whose_default_has_a_known_name(load):
    old, new = load("def score(x, n=1): return x"), load("def f(n=2): ...\ndef score(x, n=1): return f()")
    assert edit_of(old, new) == "score with other code"


def test_a_setting_in_another_module_counts(load):
    first, edited = (load("def score(x): return config.FACTOR") for _ in range(2))
    first.config = edited.config = load("FACTOR = 1")
    old = source_of(first.score)
    edited.config.FACTOR = 2
    assert durable_maps._object_module().describe_edit("score", old, source_of(edited.score)).endswith(".FACTOR")


def test_the_text_of_a_file_counts_only_if_it_is_the_code_that_runs(load, tmp_path):
    stale = load("def score(x): return 1")
    (tmp_path / f"{stale.__name__}.py").write_text(f"{HEAD}def score(x): return 22")
    assert edit_of(stale, load("def score(x): return 22"))


def test_the_hash_of_the_syntax_is_the_same_under_every_python(load):
    module = load("def score(x, *, y=1):\n    return [f'{x!r:>3}' for (a, b) in x[1:] if a is not None]")
    assert source_of(module.score)[0]["syntax"].hex() == "8eac99065d4349055ae9b2259d6fe954"


@pytest.mark.usefixtures("concoord_local")
def test_finished_results_of_an_edited_function_are_kept_and_redo_decides(load):
    run = partial(concoord.durable_map, name="map")
    first, other_code, other_global = (
        load(f"N = {n}\ndef score(x): return x {sign} N").score for n, sign in ((10, "*"), (10, "+"), (1000, "*"))
    )
    assert run(first, [2]) == {2: 20}
    for function, items in itertools.product((other_code, other_global), ([2], [2, 3])):
        with pytest.raises(concoord.ObjectExists, match=r"score with (other code|another value for N)\. Nothing has"):
            run(function, items)
    assert run(first, [2]) == run(other_code, [2], redo=False) == run(other_code, [2]) == {2: 20}
    assert run(other_global, [2], redo=True) == {2: 2000}


@pytest.mark.usefixtures("concoord_local")
@pytest.mark.parametrize("is_stopped", [False, True])
def test_a_fix_runs_the_failed_items_and_counts_the_results_of_the_earlier_code(load, caplog, is_stopped):
    def run(body, items=range(4), n=6, **keywords):
        caplog.clear()
        return concoord.durable_map(load(f"N = {n}\ndef score(x): return {body}").score, items, name="map", **keywords)

    with pytest.raises(concoord.ItemsFailed):
        run("N // x", chunksize=2)
    if is_stopped:
        run("N // x", [])
    with pytest.raises(concoord.ObjectExists, match="another value for N"):
        run("x and N // x", n=12)
    with pytest.raises(concoord.ObjectExists, match="other code"):
        run("x and N // x", [1, 2])
    for redo, count in (None, 3), (None, 3), ([2], 2):
        assert run("x and N // x", redo=redo) == {0: 0, 1: 6, 2: 3, 3: 2}
        assert caplog.messages[-1].startswith(f"{count} of the 4 results of 'map' came from the earlier code")
    with pytest.raises(concoord.ObjectExists, match="other code"):
        run("-N", range(5))
    for redo in False, None:
        run("x and N // x", redo=redo)
        assert not caplog.messages
