"""Read an ensemble's settings from arguments and from the environment, and compare them with an existing ensemble.

Each field of ``Config`` has a variable: ``CONCOORD_`` and its name in capitals. An argument overrides its variable.
"""

from __future__ import annotations

import json
import logging
import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import ray
from msgspec.structs import replace
from ray.runtime_env import RuntimeEnv

from concoord_ray import logs
from concoord_ray.config import USER_SETTINGS, Config
from concoord_ray.errors import ConfigurationError
from concoord_ray.errors.advice import advise
from concoord_ray.inputs.durations import as_seconds, parse_seconds
from concoord_ray.inputs.paths import local_path
from concoord_ray.inputs.quoting import quoted, shortened
from concoord_ray.inputs.text import trimmed
from concoord_ray.on_ray.cluster.records.gcs import Run
from concoord_ray.on_ray.cluster.records.gcs_entries import explain_waiting_start
from concoord_ray.protocol.net.handshake import Address
from concoord_ray.storage.archive.bucket import checked_url, is_url

logger = logging.getLogger(__name__)

_DEFAULTS = Config()
#: Settings that may change when an ensemble starts from its data: the log's execution does not depend on them.
_CHANGEABLE = (
    "placement",
    "label_selector",
    "failure_domain",
    "runtime_env",
    "ports",
    "registries",
    "log_to",
    "log_level",
    "archive",
    "archive_may_lose_calls",
    "archive_retention_s",
    "archive_takeover_s",
)
#: How a setting of each type is written as text.
_SPELLINGS = {int: "a whole number", float: "a number of seconds, or a duration such as 10m", tuple: "LOW-HIGH"}
#: The name of one of Ray's labels, and a term of a label selector: nothing, ``a``, ``!a``, ``in(a,b)`` or ``!in(a,b)``.
_WORD = r"[A-Za-z0-9](?:[A-Za-z0-9_.-]{0,61}[A-Za-z0-9])?"
_LABEL = re.compile(rf"(?:[A-Za-z0-9.-]{{1,253}}/)?{_WORD}")
_TERM = re.compile(rf"|!?(?:{_WORD}|in\({_WORD}(?:, ?{_WORD})*\))")


def variable_of(name: str) -> str:
    """Return the name of a setting's environment variable."""
    return f"CONCOORD_{name.upper()}"


def read_variable(name: str) -> str:
    """Return the text of a setting's environment variable, which is empty if it is not set."""
    return trimmed(os.environ.get(variable_of(name), ""))


def with_environment(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return the checked settings. A setting whose argument is missing or None is read from its variable, if set."""
    given = checked_settings(arguments)
    for name in Config.__struct_fields__:
        text = read_variable(name)
        if text and name not in given and name != "log_level":  # Each process reads CONCOORD_LOG_LEVEL for itself.
            given[name] = parse(name, text, variable_of(name))
    return given


def checked_settings(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments that are not None, in the form that ``Config`` stores. Raises ConfigurationError."""
    _check_names(arguments)
    return {name: _checked(name, value) for name, value in arguments.items() if value is not None}


def parse(name: str, text: str, source: str) -> Any:
    """Parse and validate a setting's text. Raises ConfigurationError that names the variable or option ``source``."""
    kind = type(getattr(_DEFAULTS, name))
    text = trimmed(text)
    if kind is bool:
        return _parse_switch(text, source)
    try:
        if name == "label_selector" and not text.startswith("{"):
            terms = re.split(r",(?![^(]*\))", text)  # A comma inside of ``in(a,b)`` does not end a term.
            value: Any = dict(term.strip().split("=") for term in terms)
        elif name == "ports":
            value = tuple(map(int, text.split("-")))
        elif kind is float:
            value = parse_seconds(text)
        else:
            value = json.loads(text) if kind is dict else kind(text)
    except ValueError as error:
        if name == "runtime_env":  # It may have secrets. The error says only where the mistake is.
            raise ConfigurationError(f"{source}: give a JSON object. {error}.") from None
        wanted = _SPELLINGS.get(kind, "a JSON object")
        wanted += ", or terms such as disk=ssd,zone=in(a,b)" if name == "label_selector" else ""
        raise ConfigurationError(f"{source}={quoted(text)}: give {wanted}.") from error
    try:
        return _checked(name, value)
    except ConfigurationError as error:
        raise ConfigurationError(f"{source}: {error}") from error


def config_of(**settings: Any) -> Config:
    """Return these settings, with defaults for the rest. Raises ConfigurationError."""
    _check_names(settings)
    return Config(**{name: _checked(name, value) for name, value in settings.items()})


def _check_names(settings: Mapping[str, Any]) -> None:
    if unknown := sorted(settings.keys() - set(Config.__struct_fields__)):
        raise ConfigurationError(
            f"init() has no setting {shortened(', '.join(unknown))}. The settings are: {', '.join(USER_SETTINGS)}."
        )


def _checked(name: str, value: Any) -> Any:
    """Check a setting, and return it in the form that ``Config`` stores."""
    if name == "storage":
        return _directory(value)
    if name == "ports":
        return _port_range(value)
    if name == "archive" and value != "":
        return checked_url(value)
    if name == "log_to" and value:
        return str(Address.parse(str(value), logs.DEFAULT_PORT))  # Normalize the log server's address.
    if name == "log_level" and value:
        logs.level_of(str(value))  # This only validates: it raises for an unknown level.
    value = _with_type_of_default(name, value)
    _check_labels(name, value)  # Only for the settings that name Ray's node labels.
    return _runtime_env(value) if name == "runtime_env" else value


def _with_type_of_default(name: str, value: Any) -> Any:
    """Return the value if it has the setting's type. An int serves as a float, and any mapping as a dict."""
    kind = type(getattr(_DEFAULTS, name))
    if kind is float:
        value = as_seconds(value)
    if (kind is float and type(value) is int) or (kind is dict and isinstance(value, Mapping)):
        value = kind(value)
    if type(value) is not kind:
        given = f"{name} is a {type(value).__name__}" if name == "runtime_env" else f"{name}={quoted(value)}"
        raise ConfigurationError(f"{given}: give a value of type {kind.__name__}.")
    return value


def _check_labels(name: str, value: Any) -> None:
    if name == "failure_domain" and value and not _LABEL.fullmatch(value):
        raise ConfigurationError(
            f"{name}={quoted(value)}: give the name of a label, such as 'ray.io/availability-zone'."
        )
    if name == "label_selector" and not all(_is_condition(label, term) for label, term in value.items()):
        raise ConfigurationError(f"{name}={quoted(value)}: give labels, each with 'a', '!a', 'in(a,b)' or '!in(a,b)'.")


def _is_condition(label: Any, term: Any) -> bool:
    return isinstance(label, str) and isinstance(term, str) and bool(_LABEL.fullmatch(label) and _TERM.fullmatch(term))


def _port_range(value: Any) -> tuple[int, ...]:
    match value:
        case []:
            return ()
        case [int(low), int(high)] if 0 < low <= high < 1 << 16:
            return low, high
    raise ConfigurationError(f"ports={quoted(value)}: give the lowest and the highest port, such as (7000, 7099).")


def _runtime_env(value: dict[str, Any]) -> Any:
    """Validate a ``runtime_env``, and return it as plain data with absolute paths, for use from another directory."""
    try:
        plain = _with_absolute_paths(json.loads(json.dumps(value, default=os.fspath)))
        RuntimeEnv(**plain)
    except Exception as error:  # Ray's checks raise various errors, also those of jsonschema.
        reason = _without_strings(str(error), value)
        raise ConfigurationError(f"runtime_env: give what Ray takes, as plain data and paths: {reason}") from None
    return plain


def _without_strings(text: str, data: Any) -> str:
    """Return a text without the values in ``data`` that it quotes, which may be secrets. Their keys stay."""
    if isinstance(data, (Mapping, list, tuple)):
        for item in data.values() if isinstance(data, Mapping) else data:
            text = _without_strings(text, item)
    elif str(data):
        spellings = "|".join(map(re.escape, (repr(data), str(data))))
        text = re.sub(rf"(?<!\w)(?:{spellings})(?!\w)", "***", text)
    return text


def _with_absolute_paths(plain: dict[str, Any]) -> dict[str, Any]:
    def absolute(path: Any) -> Any:
        is_path = isinstance(path, str) and (path.startswith("~") or Path(path).exists())  # Or a URL, or a name.
        return str(local_path(path, "runtime_env").absolute()) if is_path else path

    paths: dict[str, Any]
    paths = {key: absolute(plain[key]) for key in ("working_dir", "pip", "uv", "conda") if key in plain}
    if isinstance(plain.get("py_modules"), list):
        paths["py_modules"] = [absolute(module) for module in plain["py_modules"]]
    return plain | paths


def _directory(storage: Any) -> str:
    if storage in (None, ""):
        return ""
    if is_url(storage):
        raise ConfigurationError(
            f"storage={quoted(storage)}: give a directory on every node's disk. A URL goes into archive= (--archive)."
        )
    return str(local_path(storage, "storage").absolute())


def check_agreement(run: Run, given: Mapping[str, Any]) -> None:
    """Raise ConfigurationError if the ``given`` settings differ from the settings of an existing ensemble.

    A caller that joins a running ensemble would otherwise have its settings silently ignored. ``run`` is the ensemble's
    record in the GCS. After a resize, both its original and its new size are accepted.
    """
    name = run.plan.name
    differences = []
    size = {} if run.layout is None else (run.layout.wanted or run.layout.size)._asdict()  # Numbers of members.
    for setting, value in given.items():
        original = getattr(run.plan.config, setting)
        current = size.get(setting, original)
        # An ensemble with an archive may inherit a longer retention from the cluster that ran it before: no conflict.
        if setting == "archive_retention_s" and run.ownership is not None and value < original:
            logger.warning("%r keeps old states for %g s, and not only for the %g s given here", name, original, value)
        elif value not in (original, current):
            differences.append(_difference_text(setting, current, value))
    if differences:
        raise ConfigurationError(
            f"The ensemble {name!r} exists already, and has {'; '.join(differences)}. Leave these settings out to use "
            f"it as it is. While it runs, concoord.restart({name!r}, ...) changes its settings, and resize() its "
            f"size; {advise('shutdown', name)} stops it, and without storage= or archive= deletes its objects."
        )


def _difference_text(setting: str, current: Any, given: Any) -> str:
    # A ``runtime_env`` may have secrets.
    text = "another runtime_env" if setting == "runtime_env" else f"{setting}={current!r}, not {given!r}"
    return f"{text} (see {variable_of(setting)})" if variable_of(setting) in os.environ else text


def for_restart(run: Run, given: Mapping[str, Any]) -> Run:
    """Apply settings to a run that was found on disks. Raises ConfigurationError for a setting that cannot change."""
    config = replace(run.plan.config, **{name: value for name, value in given.items() if name in _CHANGEABLE})
    layout = run.layout and run.layout.sized(run.layout.size, config)
    run = replace(run, plan=replace(run.plan, config=config), layout=layout)
    # The size is not compared: it is in the log, which nobody can read yet.
    check_agreement(run, {name: value for name, value in given.items() if name not in ("acceptors", "replicas")})
    return run


def read_switch(name: str) -> bool | None:
    """Return the value of a variable that is on or off, or None if it is not set. Raises ConfigurationError."""
    text = read_variable(name)
    return _parse_switch(text, variable_of(name)) if text else None


def _parse_switch(text: str, source: str) -> bool:
    if text.lower() in ("1", "true", "yes", "on"):
        return True
    if text.lower() in ("0", "false", "no", "off"):
        return False
    raise ConfigurationError(f"{source}={quoted(text)}: give 0 or 1.")


def check_implicit_start(name: str) -> None:
    """Raise ConfigurationError if ``CONCOORD_IMPLICIT_START`` forbids starting an ensemble on first use."""
    if read_switch("implicit_start") is False:
        variable = variable_of("implicit_start")
        advice = explain_waiting_start(name) if ray.is_initialized() else ""
        advice = advice or "Wait for it with 'concoord status --wait-ready', or start it with 'concoord init'."
        raise ConfigurationError(
            f"There is no ensemble called {name!r} on this Ray cluster yet, and {variable}={os.environ[variable]} "
            f"forbids starting one here. {advice}"
        )
