"""``concoord call``: its arguments, results and errors."""

from __future__ import annotations

import json
import re
import shlex
from dataclasses import dataclass
from typing import Any

import pytest

import concoord_ray as concoord
from concoord_ray.cli.call import parse_arguments
from tests.cli.conftest import Shell


@dataclass
class Receipt:
    total: int
    tags: set[str]


class Customer:
    def __init__(self) -> None:
        self.city = "Ithaca"


class Order:
    def __init__(self) -> None:
        self.by = ""

    def approve(self, by: str = "nobody") -> str:
        self.by = by
        return f"approved by {by}"

    def parts(self) -> list[Any]:
        return [Receipt(3, {"tea"}), Customer()]

    def loop(self) -> list[Any]:
        looped: list[Any] = []
        looped.append(looped)
        return looped

    def fail(self) -> None:
        raise concoord.NoSuchObject("no to= here")


@pytest.fixture
def orders(concoord_local: object) -> Any:
    return concoord.replicated(Order).options(name="orders").keyed()


def test_arguments_are_json_or_strings() -> None:
    words = ["true", "-5", '"17"', "007", "NaN", "", "http://a?b=c", '"a=b"', '{"a": [null]}', "by=ann", "n=2", "q=a=b"]
    args = [True, -5, "17", "007", "NaN", "", "http://a?b=c", "a=b", {"a": [None]}]
    assert parse_arguments(words) == (args, {"by": "ann", "n": 2, "q": "a=b"})


@pytest.mark.parametrize(("words", "text"), [(["{a: 1}"], "begins like JSON"), (["a=1", "a=2"], "given twice")])
def test_doubtful_arguments_are_refused(words: list[str], text: str) -> None:
    with pytest.raises(concoord.ConfigurationError, match=text):
        parse_arguments(words)


@pytest.mark.parametrize("word", ["3.10", "12e4567", "1234e56", "-0", "-0.00001", "0.12345678901234567890"])
def test_a_number_that_would_change_is_refused_with_both_ways_to_write_it(shell: Shell, word: str) -> None:
    config = concoord.Map.options(name="config").remote({"release": "3.9"})
    assert shell("call", "config", "set", "release", f"value={word}")[0] == 2
    exit_code, _, errors = shell("call", "config", "set", "release", word)
    assert (exit_code, config["release"]) == (2, "3.9")
    number, string = re.findall(r"write (?:one up to )?(\S+)[.,]\s", errors)
    dashes = ["--"] if "with -- before the method" in errors else []
    for advised, expected in ((number, float(number)), (string, word)):
        assert shell("call", "config", *dashes, "set", "release", *shlex.split(advised))[0] == 0
        assert config.get("release") == expected


@pytest.mark.parametrize(
    ("word", "value"),
    [
        ('\ufeff{"a": 1}', {"a": 1}),
        ('\r\n{"a":\r\n1}\r', {"a": 1}),
        ('["Zo\udcc3\udcab"]', ["Zoë"]),
        ("False\r", False),
        ("FALSE", False),
        ("None\r", None),
        ("17\r", 17),
        ("\ufeffann", "ann"),
        (" two\nlines ", " two\nlines "),
        ('"ann\\r"', "ann\r"),
    ],
)
def test_an_argument_from_a_file_is_the_same_as_a_typed_one(word: str, value: Any) -> None:
    assert repr(parse_arguments([word, f"key={word}"])) == repr(([value], {"key": value}))


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["config", "set", "k", '\n{"key": "hunter2",}'], "begins like JSON"),
        (["config", "set", "k", '{"a": "Zo\udceb"}'], "utf-8"),
        (["config", "set", "k", "// exported\n/* by * hand */ {}"], "begins like JSON"),
        (["config", "set", "k", "\udcff\udcfe{}"], "UTF-16"),
        (["config", "set", "k", "NULL"], "Write null"),
        (["config", "set", "k\r", "1"], "carriage return"),
        (["config\r", "set", "k", "1"], "carriage return"),
        (["orders[17\r]", "approve"], "carriage return"),
        (["config", "set", "k", "1", "--ensemble", ""], "--ensemble is empty"),
        (["config", "set", "k", "1", "--address="], "--address is empty"),
    ],
)
def test_a_mistaken_argument_changes_nothing(shell: Shell, orders: Any, arguments: list[str], said: str) -> None:
    config = concoord.Map.options(name="config").remote()
    exit_code, _, errors = shell("call", *arguments)
    assert (exit_code, said in errors, "hunter2" in errors) == (2, True, False)
    assert (len(config), list(orders.keys())) == (0, [])
    assert shell("call", "config", "set", "k", "")[0] == 0, "the argument of a method may be empty"


def test_a_flag_is_set_and_read(shell: Shell) -> None:
    flags = concoord.Map.options(name="flags").remote()
    assert shell("call", "flags", "set", "beta", "true") == (0, "", "")
    assert flags.get("beta") is True
    assert shell("call", "flags", "get", "beta") == (0, "True\n", "")
    assert shell("call", "#1", "get", "beta", "--json") == (0, "true\n", "")
    assert shell("call", "flags", "get", "gamma", "--json") == (0, "null\n", "")
    assert shell("call", "flags", "set", "beta", "False") == (0, "", "")
    assert flags.get("beta") is False
    assert shell("call", "1", "size")[0] == 2, "a plain number is a name"


@pytest.mark.parametrize(("text", "key"), [("17", 17), ("'17'", "17"), ('"a"', "a"), ("a b", "a b"), ("007", "007")])
def test_the_first_call_of_a_key_creates_its_object(shell: Shell, orders: Any, text: str, key: Any) -> None:
    assert shell("call", f"orders[{text}]", "approve", "by=ann") == (0, "approved by ann\n", "")
    assert list(orders.keys()) == [key]
    assert "'ann'" in shell("inspect", f"orders[{text}]")[1]


@pytest.mark.parametrize(("first", "text", "key"), [("7", "42", "42"), (7, "'42'", 42)])
def test_a_number_gets_the_familys_type_of_key(shell: Shell, orders: Any, first: Any, text: str, key: Any) -> None:
    orders[first].approve()
    assert shell("call", f"orders[{text}]", "approve")[0] == 0
    assert list(orders.keys()) == [first, key]


def test_results_of_users_classes_are_printed_as_json(shell: Shell, orders: Any) -> None:
    _, output, _ = shell("call", "orders[1]", "parts", "--json")
    assert json.loads(output) == [{"total": 3, "tags": ["tea"]}, {"city": "Ithaca"}]
    exit_code, output, errors = shell("call", "orders[1]", "loop", "--json")
    assert (exit_code, output) == (1, "")
    assert "The call was executed" in errors
    assert "It is: [<Recursion" in errors


def test_a_table_is_printed_whole_as_json(shell: Shell) -> None:
    import pandas as pd  # It is slow to import.

    days = pd.date_range("2026-01-01", periods=100)
    concoord.Map.options(name="tables").remote({"sales": pd.DataFrame({"n": range(100)}, index=days)})
    _, output, _ = shell("call", "tables", "get", "sales", "--json")
    assert json.loads(output) == {"n": {day.isoformat(): n for n, day in enumerate(days)}}


def test_any_exception_of_the_method_gives_exit_code_1_and_its_own_traceback(shell: Shell, orders: Any) -> None:
    exit_code, output, errors = shell("call", "orders[1]", "fail")
    assert (exit_code, output) == (1, "")
    assert errors.count("  File ") == 1
    assert errors.endswith("NoSuchObject: no to= here\n")


@pytest.mark.parametrize(
    ("words", "text"),
    [
        (["orders[1]", "aprove"], "Did you mean 'approve'? Its methods: approve, fail, loop, parts."),
        (["orders[1]", "name"], "no public method 'name'"),
        (["orders", "approve"], "Name one of its keys"),
        (["books", "holding"], "use 'concoord lock'"),
        (["odrers[1]", "approve"], "No object is called 'odrers[1]'. concoord.list_objects() (or: concoord ls)"),
    ],
)
def test_a_wrong_object_or_method_gives_exit_code_2(shell: Shell, orders: Any, words: list[str], text: str) -> None:
    concoord.Lock.options(name="books").remote()
    exit_code, output, errors = shell("call", *words)
    assert (exit_code, output) == (2, "")
    assert text in errors
