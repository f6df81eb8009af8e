"""Check a class, when it is decorated, for code that would make its replicas diverge.

A method that reads a file or its process id leaves a different state on each replica, which shows only later. So the
check resolves the names that the methods use, such as ``os.getpid`` (``class_checks.determinism_scan``), and looks them
up in a table of rules (``class_checks.determinism_rules``). It follows user-defined functions and classes.

**Certain errors are refused** (``NotDeterministic``): threads, files, sockets, Ray, and changes of values that objects
share. **Possible errors cause a warning** (``NondeterminismWarning``): ``id``, and changes of a library's settings.

A false positive is worse than a false negative, because the executor detects a library's side effects at run time
(``sandbox.side_effects``), and replicas compare their states. So the check ignores computed values, methods that run in
the caller's process, and installed packages other than the class's own. A ``@readonly`` method may be
nondeterministic, so it is checked only for changes of shared values. A class method that no other method uses is
refused only when it is called through a handle (``objects.decorator``).
"""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from typing import Literal

from concoord_ray.api.class_checks.determinism_rules import SHARED_STATE
from concoord_ray.api.class_checks.determinism_scan import findings
from concoord_ray.errors import ConfigurationError, NotDeterministic
from concoord_ray.errors.advice import ADVICE_ON_HELPERS
from concoord_ray.inputs.quoting import quoted
from concoord_ray.runtime.class_members import is_builtin
from concoord_ray.runtime.context import Inside, executing

#: The modes of the check: "refuse" raises for certain errors and warns of possible ones, "warn" warns of both, and
#: "ignore" skips the check.
Determinism = Literal["refuse", "warn", "ignore"]


class NondeterminismWarning(UserWarning):
    """A replicated method may behave differently on each replica."""


def check_determinism(
    cls: type, methods: Mapping[str, int], determinism: Determinism, *, may_share: bool = False
) -> None:
    """Check that the methods of a class are deterministic. ``methods`` maps their names to ``MethodFlag`` bits.

    With ``may_share``, the code may change globals and class attributes, as a ``migrate`` does to restore them.

    Raises NotDeterministic, which names each finding, and ConfigurationError for an unknown value of ``determinism``.
    """
    if determinism not in ("refuse", "warn", "ignore"):
        raise ConfigurationError(f'determinism={quoted(determinism)}: use "refuse", "warn" or "ignore".')
    # The built-in classes are checked by this package's tests, not in every process that imports them.
    if determinism == "ignore" or is_builtin(cls):
        return
    may_share |= Inside.is_executor or executing() is not None  # A stored object's module must still be imported.
    all_findings = [finding for finding in findings(cls, methods) if not (may_share and finding.rule is SHARED_STATE)]
    certain = [finding for finding in all_findings if finding.rule.is_certain]
    if certain and determinism == "refuse":
        message = "\n".join(map(str, certain))
        if all(finding.rule.can_run for finding in certain):  # Otherwise "warn" is no use: a replica cannot run it.
            message += '\nIf this is harmless, decorate the class with @concoord.replicated(determinism="warn").'
        if any(finding.is_in_helper and finding.rule.can_run for finding in certain):  # A helper is outside the class.
            message += f"\n{ADVICE_ON_HELPERS}"
        raise NotDeterministic(message)
    for finding in all_findings:
        text = f'{finding} (@concoord.replicated(determinism="ignore") turns this warning off.)'
        warnings.warn_explicit(text, NondeterminismWarning, finding.file, finding.line, str(cls.__module__))
