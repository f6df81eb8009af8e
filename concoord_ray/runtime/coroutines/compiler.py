"""Compile an async function into a resumable state machine: a plain function that returns at an await.

Unlike a coroutine, its state can be pickled into a snapshot. Awaits are numbered in source order. The compiled function
takes ``$at``: 0 to start, or the number of the await to resume at, in which case it skips all earlier code::

    self.n += 1                  if not $at:
    await self.event.wait()          self.n += 1
    return self.n                if $at <= 1:
                                     $frame.position = 1
                                     ($frame.resume() if $at else $frame.begin(self.event.wait())), and $at = 0
                                     if $frame.awaited is not None:
                                         $at = -1; return
                                 if not $at:
                                     return self.n

Nothing is left on Python's stack. The function's variables are cells that its ``Frame`` owns. All temporaries are
*saved values* in the dict ``$saved``: operands evaluated before an await, the iterator of a ``for``, the manager of a
``with``, the exception being handled. A statement without an await is left unchanged. A comprehension with an await
becomes a loop in a nested function, whose variables have cells such as ``x$3`` in the frame.

In the code templates, ``our_x`` stands for ``$x``, and upper-case names are placeholders. ``$support`` holds runtime
helpers. ``runtime.tail_calls`` recognizes the ``$`` names when it analyses what a method does with a call's result.
``_emit`` outputs a template that a resumption skips, ``_emit_awaiting`` one that holds already compiled awaits, and
``_expand`` compiles a template as if the user had written it. ``_value`` emits an expression's awaits and returns what
remains of it. ``sites`` lists the awaits so far, so ``len(self.sites)`` is the number of the latest one.

A generator is compiled in the same way. Each ``yield`` counts as an await, here and in ``syntax``.

Snapshots store the numbers of awaits and saved values, and the names of variables. Every 1.x release resumes the tasks
of earlier releases, so none of these may change. ``tests/formats/scenes`` has a task suspended in each construct, and
``tests/formats/frames`` pins the numbers for generated functions.
"""

from __future__ import annotations

import ast
import copy
import functools
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from operator import itemgetter
from types import CellType, CodeType
from typing import Any, NamedTuple

from concoord_ray.interpreter.cpython.code_objects import nested_code
from concoord_ray.runtime.coroutines.changed_results import Change, dropped_changes, name_of
from concoord_ray.runtime.coroutines.source import SCOPES, AsyncSource, FunctionNode, compile_inside, has_source
from concoord_ray.runtime.coroutines.syntax import (
    COMPREHENSIONS,
    ComprehensionScopes,
    ForClosure,
    ResumableResults,
    Unsupported,
    awaits,
    expression,
    local_variables,
    loop_variables,
    mentions,
    statements,
    step_function,
)

#: The expressions that evaluate all their operands, in the order of their fields.
_EAGER = (
    *(ast.Attribute, ast.BinOp, ast.Call, ast.Compare, ast.Dict, ast.FormattedValue, ast.JoinedStr, ast.List),
    *(ast.Set, ast.Slice, ast.Starred, ast.Subscript, ast.Tuple, ast.UnaryOp, ast.keyword),
)


class AwaitSite(NamedTuple):
    """One await of a function."""

    line: int
    #: The keys in ``$saved`` that are live after the await.
    saved: frozenset[int]
    #: The variables that the source after the await reads before assigning to them.
    read_later: frozenset[str]
    #: Whether it is in an ``except`` or a ``finally``, or ends an ``async with``.
    is_cleanup: bool


class Program(NamedTuple):
    """A compiled async function."""

    #: The bytecode of ``step($frame, $saved, $support, $at)``. Its free variables are those of the async function.
    step: CodeType
    #: The awaits, by their numbers.
    sites: dict[int, AwaitSite]
    #: The variables over which a loop with an await may iterate.
    looped: frozenset[str]
    #: The function's own variables, as opposed to those of its closure.
    own: tuple[str, ...] = ()
    #: The variables that no other function shares.
    unshared: tuple[str, ...] = ()
    #: Selects the closure of ``step`` from a frame's cells.
    closure_in: Callable[[dict[str, CellType]], tuple[CellType, ...]] = lambda _: ()


def program_for(source: AsyncSource, original: CodeType) -> Program:
    """Return the program for an async function whose original bytecode is ``original``. Raises Unsupported."""
    step, sites, looped, *_ = compile_program(source)
    shared = original.co_cellvars + original.co_freevars
    unshared = tuple(name for name in original.co_varnames if name in step.co_freevars and name not in shared)
    own = tuple(name for name in step.co_freevars if name not in original.co_freevars)
    step = _with_constants_of(original, step, source)
    return Program(step, sites, looped, own, unshared, _selector(step.co_freevars))


def _selector(names: tuple[str, ...]) -> Callable[[dict[str, CellType]], tuple[CellType, ...]]:
    """Return an ``itemgetter`` whose result is a tuple, even for fewer than two names."""
    return itemgetter(*names) if len(names) > 1 else lambda cells: tuple(map(cells.__getitem__, names))


@functools.lru_cache(maxsize=256)
def compile_program(source: AsyncSource) -> Program:
    """Compile an async function. Raises Unsupported."""
    try:
        return _compile_program(source, guards_loops=True)
    except Unsupported:  # Python allows only 20 nested blocks, and the ``try`` around a loop is one more.
        return _compile_program(source, guards_loops=False)


def _compile_program(source: AsyncSource, *, guards_loops: bool) -> Program:
    """Compile the source of an async function to its state machine, by running all passes in order.

    ``guards_loops`` wraps each ``for`` in a ``try``, so that an exception drops its iterator too. It is False on a
    retry, since those ``try`` blocks may have exceeded Python's limit of 20 nested blocks.
    """
    function = source.parse()
    variables = local_variables(function) | set(source.free_variables)
    resumable_results = ResumableResults(function)  # Finds the calls whose generators may have to survive an await.
    rewriter = ForClosure(function)  # Adapts the body to a function whose variables are all nonlocal cells.
    rewriter.generic_visit(function)
    compiler = _Statements(function, dropped_changes(source), guards_loops=guards_loops)
    step = step_function("step", compiler.block(function.body), variables, rewriter.globals, function)
    # These two passes come last, so that they do not affect the numbering.
    resumable_results.generic_visit(step)
    ComprehensionScopes(step, compiler.comprehension_loops, variables, source.class_name).generic_visit(step)
    try:
        return Program(compile_inside(step, variables, source), compiler.sites, frozenset(resumable_results.variables))
    except SyntaxError as error:
        raise Unsupported(f"code that cannot be compiled again ({error.msg})", error.lineno or source.line) from None


@functools.lru_cache(maxsize=256)
def bare_yields(source: AsyncSource) -> dict[int, int]:
    """Map line to number for each yield at which a native generator's only state is its variables.

    A native generator that is suspended at such a yield can still be converted to a ``Frame``.
    """
    sites = compile_program(source).sites
    lines = [site.line for site in sites.values()]
    tries: list[Any] = [node for node in ast.walk(source.parse()) if hasattr(node, "finalbody")]
    tried = {line for node in tries for line in range(node.lineno, node.end_lineno + 1)}
    bare = (number for number, site in sites.items() if not site.saved and site.line not in tried)
    return {sites[number].line: number for number in bare if lines.count(sites[number].line) == 1}


def compile_original(source: AsyncSource) -> CodeType:
    """Recompile an async function to bytecode that is equivalent to the original, with its source attached."""
    code = compile_inside(source.parse(), source.free_variables, source)
    return code.replace(co_consts=(*code.co_consts, source.as_constant()))


def _with_constants_of(original: CodeType, code: CodeType, source: AsyncSource) -> CodeType:
    """Return the state machine ``code`` with source lines attached, and with the nested functions of ``original``.

    ``original`` is the user's function as Python compiled it. Snapshots record a name for original bytecode, by which
    another version of Python can find a stored lambda, and a recompiled copy has no such name. A copy is replaced only
    if its *twin* in ``original`` is unambiguous, unlike two lambdas on one line.
    """
    originals = _nested_functions(original)
    twins: dict[CodeType, CodeType] = {}
    for key, recompiled in _nested_functions(code).items():
        matching = originals.get(key, [])
        if len(recompiled) == len(matching):
            pairs = zip(recompiled, matching, strict=True)
            twins |= {
                nested: twin
                for nested, twin in pairs
                if _has_unique_line(nested, recompiled) and _has_unique_line(twin, matching)
            }

    def with_twins(outer: CodeType) -> CodeType:
        constants = (
            twins.get(part) or with_twins(part) if type(part) is CodeType else part for part in outer.co_consts
        )
        # The function itself, or one of its comprehensions. The lines let tracebacks show the source.
        is_generated = outer.co_varnames[:1] in (("$frame",), ("$items",))
        lines = [source.as_constant()] if is_generated and has_source(original) else []
        return outer.replace(co_consts=(*constants, *lines))

    return with_twins(code)


def _nested_functions(code: CodeType) -> dict[tuple[Any, ...], list[CodeType]]:
    """Group the functions nested in ``code`` by a key that recompiling preserves: their names and variables.

    Compiling a state machine also recompiles the lambdas and functions inside it. ``_with_constants_of`` uses these
    keys to swap each copy for Python's original bytecode, which snapshots can refer to by name. Each group is in source
    order. The key omits line numbers, which ``%autoreload`` changes, and a ``def``'s locals, to which pytest adds.
    """
    _, *inner = nested_code(code)
    alike: dict[tuple[Any, ...], list[CodeType]] = {}
    for nested in sorted(inner, key=lambda nested: nested.co_firstlineno):
        # Lambdas and comprehensions share names such as "<lambda>", so they need more to tell them apart.
        names = (nested.co_varnames, nested.co_names) if nested.co_name.startswith("<") else ()
        alike.setdefault((nested.co_name, nested.co_freevars, names), []).append(nested)
    return alike


def _has_unique_line(code: CodeType, alike: list[CodeType]) -> bool:
    """Return whether a function's line distinguishes it from its look-alikes, unlike two lambdas on one line."""
    return [other.co_firstlineno for other in alike].count(code.co_firstlineno) == 1


class _SavedValue(ast.Subscript):
    """The node for ``$saved[key]``."""


class _SuspendingReturn(ast.Return):
    """The generated ``return`` that suspends at an await, as opposed to a ``return`` in the source."""


class _Emitter:
    """Collects the compiled statements, and numbers the awaits and the saved values."""

    def __init__(self, function: FunctionNode) -> None:
        self.sites: dict[int, AwaitSite] = {}
        self._block: list[Any] = []
        self._n_saved = 0
        #: The keys of the saved values that the enclosing statements still need.
        self._needed: list[int] = []
        self._mentions = mentions(function)
        self._is_cleanup = False

    @contextmanager
    def _collecting(self) -> Iterator[list[Any]]:
        """Redirect the statements that are emitted inside the ``with`` block into a new list."""
        outer = self._block
        self._block = []
        yield self._block
        self._block = outer

    @contextmanager
    def _saved_value_scope(self) -> Iterator[None]:
        """Limit the lifetime of the saved values that are allocated inside the ``with`` block to that block."""
        count = len(self._needed)
        yield
        del self._needed[count:]

    def _new_saved(self, at: ast.AST) -> _SavedValue:
        self._n_saved += 1
        self._needed.append(self._n_saved)
        parts = expression("our_saved[KEY]", at, KEY=self._n_saved)
        return ast.copy_location(_SavedValue(**dict(ast.iter_fields(parts))), parts)

    def _emit(self, template: str, at: ast.AST, **parts: Any) -> None:
        """Emit statements without an await, guarded so that a resumption skips them."""
        self._block += statements("if not our_at: BODY", at, BODY=statements(template, at, **parts))

    def _emit_awaiting(self, template: str, at: ast.AST, **parts: Any) -> None:
        """Emit a statement that contains the latest awaits, guarded so that a resumption at a later await skips it."""
        body = statements(template, at, **parts)
        self._block += statements("if our_at <= LAST: BODY", at, LAST=len(self.sites), BODY=body)

    def _emit_if(self, test: ast.expr, body: list[Any], last_in_body: int, orelse: list[Any]) -> None:
        """Emit an ``if``. A resumption takes the branch that contains its await, since the test may have changed."""
        template = """
            if our_at <= LAST if our_at else TEST: BODY
            else: ORELSE
            """
        self._emit_awaiting(template, test, TEST=test, LAST=last_in_body, BODY=body, ORELSE=orelse)

    def _emit_await(self, begin: str, resume: str, operand: ast.expr | None, at: ast.expr) -> _SavedValue:
        """Emit a numbered suspension point, and return the saved value that receives its result.

        ``begin`` and ``resume`` are the source of the ``Frame`` method calls for the first entry and for a resumption.
        """
        end = at.end_lineno or 0, at.end_col_offset or 0
        # The first mention of a name after the await decides whether its value is still needed.
        is_read = {name: reads for line, column, name, reads in reversed(self._mentions) if (line, column) >= end}
        read_later = frozenset(name for name in is_read if is_read[name])
        number = len(self.sites) + 1
        # Record which saved values and variables are live here, and whether this is in an ``except`` or ``finally``.
        self.sites[number] = AwaitSite(at.lineno, frozenset(self._needed), read_later, self._is_cleanup)
        result = self._new_saved(at)
        template = f"""
            if our_at:
                our_at = 0
                RESULT = our_frame.{resume}
            else:
                our_frame.position = NUMBER
                RESULT = our_frame.{begin}
            if our_frame.awaited is not None:
                our_at = -1
                SUSPEND
            """
        self._emit_awaiting(
            template, at, RESULT=result, OPERAND=operand, NUMBER=number, SUSPEND=[_SuspendingReturn(None)]
        )
        return result


class _Expressions(_Emitter):
    """Hoists the awaits out of expressions, preserving the order of evaluation."""

    def __init__(self, function: FunctionNode, changes: dict[str, Change]) -> None:
        super().__init__(function)
        self._dropped_changes = changes
        #: For the outermost loop of each comprehension: the keys of its variables in ``Frame.cells``.
        self.comprehension_loops: dict[ast.AST, dict[str, str]] = {}
        #: The merged keys of all comprehensions that enclose the current statement.
        self._cell_keys: dict[str, str] = {}

    def _statement(self, node: ast.stmt) -> None:
        raise NotImplementedError

    def _expand(self, template: str, at: ast.AST, **parts: Any) -> None:
        """Compile a template that has awaits, as if the user had written it."""
        for statement in statements(template, at, **parts):
            self._statement(statement)

    def _value(self, node: Any) -> Any:
        """Hoist an expression's awaits into emitted statements, and return the await-free expression that remains."""
        if not awaits(node):
            return node
        if isinstance(node, (ast.Await, ast.Yield, ast.YieldFrom)):
            return self._suspension_point(node)
        if isinstance(node, (ast.BoolOp, ast.IfExp)):
            return self._conditional(node)
        if isinstance(node, ast.Compare) and awaits(*node.comparators[1:]):  # ``a < b < await c`` short-circuits too.
            return self._chain(node)
        if isinstance(node, COMPREHENSIONS):
            return self._comprehension(node)
        if isinstance(node, ast.GeneratorExp):  # Only its first iterable is evaluated in this function.
            node.generators[0].iter = self._value(node.generators[0].iter)
        elif isinstance(node, ast.NamedExpr):
            node.value = self._value(node.value)
        elif isinstance(node, _EAGER):  # An expression that always evaluates all its operands, such as a call.
            self._operands(node)
        else:
            raise Unsupported("an await in this kind of expression", node.lineno)
        return node

    def _suspension_point(self, node: ast.Await | ast.Yield | ast.YieldFrom) -> _SavedValue:
        """Emit the suspension point of an ``await``, ``yield`` or ``yield from``, and return its saved result."""
        # The frame takes ownership of the operand, so the temporaries that computed it need not outlive the await.
        with self._saved_value_scope():
            operand = self._value(node.value)
        if isinstance(node, ast.Await):
            change = self._dropped_changes.get(name_of(node))
            awaitable = "OPERAND" if change is None else f"our_support.guarded(OPERAND, {change!r})"
            return self._emit_await(f"begin({awaitable})", "resume()", operand, node)
        if isinstance(node, ast.Yield):
            return self._emit_await("begin_yield(OPERAND)", "resume()", operand, node)
        iterator = self._save(expression("our_support.resumable([our_support.iter(ITEMS)])", node, ITEMS=operand))
        return self._emit_await("yield_from(OPERAND)", "yield_from(OPERAND)", iterator, node)

    def _save(self, node: Any) -> Any:
        """Emit code that evaluates an expression now, and return an expression that reads the value after an await."""
        node = self._value(node)
        if isinstance(node, (_SavedValue, ast.Constant)):
            return node
        # Unpacking and formatting happen now too, because another call may change their operand during the await.
        if isinstance(node, ast.Starred):
            node.value = self._save(expression("[*ITEMS]", node, ITEMS=node.value))
        elif isinstance(node, ast.keyword):
            node.value = self._save(node.value if node.arg else expression("{**ITEMS}", node, ITEMS=node.value))
        elif isinstance(node, ast.FormattedValue):  # A field of an f-string: save its text, and insert that.
            return ast.FormattedValue(self._save(ast.copy_location(ast.JoinedStr([node]), node)), -1, None)
        else:
            saved = self._new_saved(node)
            self._emit("SAVED = VALUE", node, SAVED=saved, VALUE=node)
            return saved
        return node

    def _operands(self, node: ast.AST) -> None:
        """Rewrite a node's operands in place, saving those before its last await to preserve the evaluation order.

        In ``f(a(), await b())``, ``a()`` has to run before the await, and its result has to survive the suspension.
        """
        operands = [child for child in ast.iter_child_nodes(node) if isinstance(child, (ast.expr, ast.keyword))]
        unpacked = []
        if isinstance(node, ast.Dict):  # The tree has all keys before all values, but Python evaluates pair by pair.
            pairs = list(zip(node.keys, node.values, strict=True))
            operands = [part for pair in pairs for part in pair if part is not None]
            unpacked = [value for key, value in pairs if key is None]  # ``**x`` is copied now, as ``x`` may change.
        last = max(index for index, operand in enumerate(operands) if awaits(operand))
        replaced = {}
        for operand in operands[:last]:
            to_save = expression("{**ITEMS}", operand, ITEMS=operand) if operand in unpacked else operand
            replaced[operand] = self._save(to_save)
        replaced[operands[last]] = self._value(operands[last])
        for field, old in ast.iter_fields(node):
            new = [replaced.get(part, part) for part in old] if type(old) is list else replaced.get(old, old)
            setattr(node, field, new)

    def _conditional(self, node: ast.BoolOp | ast.IfExp) -> _SavedValue:
        """Compile ``and``, ``or`` and ``if else`` as ``if`` statements, so that short-circuiting can skip awaits."""
        result = self._new_saved(node)
        if isinstance(node, ast.IfExp):
            template = """
                if TEST: RESULT = BODY
                else: RESULT = ORELSE
                """
            self._expand(template, node, RESULT=result, TEST=node.test, BODY=node.body, ORELSE=node.orelse)
            return result
        self._expand("RESULT = VALUE", node, RESULT=result, VALUE=node.values[0])
        template = "if RESULT: RESULT = VALUE" if isinstance(node.op, ast.And) else "if not RESULT: RESULT = VALUE"
        for value in node.values[1:]:
            self._expand(template, value, RESULT=result, VALUE=value)
        return result

    def _chain(self, node: ast.Compare) -> _SavedValue:
        """Compile ``a < b < c`` as ``a < b and b < c``, with one evaluation of ``b``."""
        left = self._save(node.left)
        middle = self._save(node.comparators[0])
        first = ast.copy_location(ast.Compare(left, node.ops[:1], [middle]), node)
        remainder = ast.copy_location(ast.Compare(middle, node.ops[1:], node.comparators[1:]), node)
        return self._conditional(ast.copy_location(ast.BoolOp(ast.And(), [first, remainder]), node))

    def _comprehension(self, node: Any) -> _SavedValue:
        """Compile a comprehension with an await as nested loops, and return the saved container that they fill."""
        result = self._new_saved(node)
        # The loop variables get their own cells, such as ``x$3``, so that they do not overwrite an outer ``x``.
        keys = {name: f"{self._cell_keys.get(name, name)}${self._n_saved}" for name in sorted(loop_variables(node))}
        if isinstance(node, ast.DictComp):
            self._emit("RESULT = {}", node, RESULT=result)
            body = statements("RESULT.__setitem__(KEY, VALUE)", node, RESULT=result, KEY=node.key, VALUE=node.value)
        elif isinstance(node, ast.SetComp):
            self._emit("RESULT = {*()}", node, RESULT=result)  # Not ``set()``, a name that the user may shadow.
            body = statements("RESULT.add(ITEM)", node, RESULT=result, ITEM=node.elt)
        else:
            self._emit("RESULT = []", node, RESULT=result)
            body = statements("RESULT.append(ITEM)", node, RESULT=result, ITEM=node.elt)
        for loop in reversed(node.generators):
            for test in reversed(loop.ifs):
                body = statements("if TEST: BODY", test, TEST=test, BODY=body)
            statement = ast.AsyncFor if loop.is_async else ast.For
            body = [ast.copy_location(statement(loop.target, loop.iter, body, []), node)]
        self.comprehension_loops[body[0]] = keys  # A later pass moves this loop into a nested function.
        self._statement(body[0])
        return result


class _Statements(_Expressions):
    """Compiles statements. The method ``_compile_for`` handles an ``ast.For`` with an await in it, and so on."""

    def __init__(self, function: FunctionNode, changes: dict[str, Change], *, guards_loops: bool) -> None:
        """Without ``guards_loops``, a loop that exits by an exception retains its iterator until it next suspends."""
        super().__init__(function, changes)
        self._guards_loops = guards_loops

    def block(self, body: Sequence[ast.stmt]) -> list[Any]:
        """Return the compiled form of some statements."""
        with self._collecting() as compiled:
            for statement in body:
                self._statement(statement)
        return compiled

    def _cleanup_block(self, body: Sequence[ast.stmt]) -> list[Any]:
        outer = self._is_cleanup
        self._is_cleanup = True
        compiled = self.block(body)
        self._is_cleanup = outer
        return compiled

    def _statement(self, node: ast.stmt) -> None:
        if not awaits(node):
            self._emit("BODY", node, BODY=[node])
            return
        compile_statement = getattr(self, f"_compile_{type(node).__name__.lower()}", None)
        if compile_statement is None:
            raise Unsupported("an await in this kind of statement", node.lineno)
        with self._saved_value_scope():
            compile_statement(node)

    def _compile_expr(self, node: ast.stmt) -> None:
        """Hoist the statement's awaits, and then emit the await-free remainder unchanged."""
        self._operands(node)
        self._statement(node)

    _compile_return = _compile_raise = _compile_expr

    def _compile_assert(self, node: ast.Assert) -> None:
        """Compile ``assert`` as an ``if``, so that its message runs only on failure, and ``-O`` skips it."""
        failing = ast.copy_location(ast.Assert(ast.Constant(value=False), node.msg), node)
        if awaits(node.msg):
            failing = statements("raise our_support.AssertionError(TEXT)", node, TEXT=node.msg)[0]
        self._expand("if __debug__ and not TEST: FAIL", node, TEST=node.test, FAIL=[failing])

    def _compile_assign(self, node: ast.Assign) -> None:
        """Compile an assignment. Python evaluates the value first, so it has to be saved if a target awaits."""
        if not awaits(*node.targets):
            node.value = self._value(node.value)
            self._statement(node)
            return
        value = self._save(node.value)
        for target in node.targets:
            if isinstance(target, (ast.Tuple, ast.List)) and awaits(target):
                raise Unsupported("an await among the targets of an unpacking", node.lineno)
            self._emit("TARGET = VALUE", node, TARGET=self._value(target), VALUE=value)

    def _compile_augassign(self, node: ast.AugAssign) -> None:
        """Compile ``x += await y``. As in Python, the target is read, and so saved, before the await."""
        target = node.target
        if not isinstance(target, ast.Name):
            target.value = self._save(target.value)  # ``a`` and ``i`` in ``a[i] += ...`` are evaluated only once.
        if isinstance(target, ast.Subscript):
            target.slice = self._save(target.slice)
        current = self._new_saved(node)
        self._emit("CURRENT = TARGET", node, CURRENT=current, TARGET=target)
        update = statements("CURRENT += VALUE", node, CURRENT=current, VALUE=self._value(node.value))[0]
        update.op = node.op  # The template's ``+=`` stands for any operator.
        self._emit("UPDATE; TARGET = CURRENT", node, UPDATE=[update], TARGET=target, CURRENT=current)

    def _compile_if(self, node: ast.If) -> None:
        with self._saved_value_scope():
            test = self._value(node.test)
        body = self.block(node.body)
        last_in_body = len(self.sites)
        self._emit_if(test, body, last_in_body, self.block(node.orelse))

    def _compile_match(self, node: ast.Match) -> None:
        """Compile ``match`` to record only the chosen case, with the bodies as ``if``s. Resuming must not rematch."""
        if awaits(*(case.guard for case in node.cases)):
            raise Unsupported("an await in the guard of a case", node.lineno)
        node.subject = self._value(node.subject)
        chosen = self._new_saved(node)
        bodies = [case.body for case in node.cases]
        for index, case in enumerate(node.cases):
            case.body = statements("CHOSEN = INDEX", node, CHOSEN=chosen, INDEX=index)
        self._emit("CHOSEN = None; MATCH", node, CHOSEN=chosen, MATCH=[node])
        for index, body in enumerate(bodies):
            self._expand("if CHOSEN == INDEX: BODY", node, CHOSEN=chosen, INDEX=index, BODY=body)

    def _compile_while(self, node: ast.While) -> None:
        """Compile ``while``. A resumption enters the body without the test, which may have become false meanwhile."""
        # A test with an await compiles to statements, so it moves into the body. A ``break`` skips a loop's ``else``,
        # so the flag ``IS_OVER`` runs the user's ``else`` instead.
        if awaits(node.test):
            template = """
                IS_OVER = False
                while True:
                    if not TEST:
                        IS_OVER = True
                        break
                    BODY
                if IS_OVER: ORELSE
                """
            is_over = self._new_saved(node)
            self._expand(template, node, IS_OVER=is_over, TEST=node.test, BODY=node.body, ORELSE=node.orelse)
            return
        body = self.block(node.body)
        last_in_body = len(self.sites)
        template = """
            while our_at <= LAST if our_at else TEST: BODY
            else: ORELSE
            """
        self._emit_awaiting(
            template, node, TEST=node.test, LAST=last_in_body, BODY=body, ORELSE=self.block(node.orelse)
        )

    @contextmanager
    def _iterating(self, node: ast.For | ast.AsyncFor, function: str) -> Iterator[_SavedValue]:
        """Emit a saved iterator around the loop that is compiled in the ``with`` block, and yield that saved value.

        ``function`` is "iter" or "aiter". ``resumable`` makes a native generator picklable. The iterator is dropped
        when the loop exits, which closes a generator as Python would.
        """
        with self._saved_value_scope():
            items = self._value(node.iter)
        iterator = self._new_saved(node)
        template = f"ITERATOR = our_support.resumable([our_support.{function}(ITEMS)])"
        self._emit(template, node, ITERATOR=iterator, ITEMS=items)
        outer_keys = self._cell_keys
        keys = self.comprehension_loops.pop(node, {})  # If this loop is a comprehension: the cells of its variables.
        self._cell_keys = outer_keys | keys
        with self._collecting() as loop:
            yield iterator
        self._cell_keys = outer_keys
        if keys:  # Mark the part to move into a nested function. As in Python, the first iterable stays outside.
            loop = statements("if our_at <= LAST: LOOP", node, LAST=len(self.sites), LOOP=loop)
            self.comprehension_loops[loop[0]] = keys
        if self._guards_loops:  # Drop the iterator on an exception too, unless Python's nesting limit forbids a try.
            self._plain_finally(node, loop, statements("ITERATOR = None", node, ITERATOR=iterator))
        else:
            self._block += loop
            self._emit("ITERATOR = None", node, ITERATOR=iterator)

    def _compile_for(self, node: ast.For) -> None:
        """Compile ``for`` as a native loop over a saved iterator, since Python's stack is not saved.

        A resumption in the body starts a new loop, whose first item is a dummy. One in the ``else`` gets no items.
        """
        template = """
            for our_item in our_support.remaining(our_saved, KEY, our_at) if our_at <= LAST else (): BODY
            else:
                our_item = None
                ORELSE
            """
        with self._iterating(node, "iter") as iterator:
            body = statements("TARGET = our_item; BODY", node, TARGET=node.target, BODY=node.body)
            if awaits(*body):
                body = self.block(body)
            last_in_body = len(self.sites)
            orelse = self.block(node.orelse)
            self._emit_awaiting(template, node, KEY=iterator.slice, LAST=last_in_body, BODY=body, ORELSE=orelse)

    def _compile_asyncfor(self, node: ast.AsyncFor) -> None:
        """Desugar ``async for`` as in PEP 492, so that its implicit await becomes a numbered suspension point."""
        template = """
            IS_OVER = False
            while True:
                try:
                    our_item = await our_support.special(ITERATOR, "__anext__")()
                except our_support.StopAsyncIteration:
                    IS_OVER = True
                    break
                TARGET = our_item
                BODY
            if IS_OVER: ORELSE
            """
        parts = {"TARGET": node.target, "BODY": node.body, "ORELSE": node.orelse}
        with self._iterating(node, "aiter") as iterator:
            self._expand(template, node, ITERATOR=iterator, IS_OVER=self._new_saved(node), **parts)

    def _compile_with(self, node: ast.With | ast.AsyncWith) -> None:
        """Desugar ``with`` or ``async with`` as in PEP 343, so that its manager is saved across suspensions.

        ``resumable`` makes the generator inside a ``@contextmanager`` picklable. ``special`` looks a method up in the
        class. The first lookup of ``__aexit__`` serves only to fail before entering, as Python does, if it is missing.
        """
        item = node.items[0]
        body = node.body
        if len(node.items) > 1:
            body = [ast.copy_location(type(node)(node.items[1:], body), node)]
        template = """
            MANAGER = VALUE
            our_support.resumable([MANAGER])
            our_support.special(MANAGER, "__aexit__")
            our_item = await our_support.special(MANAGER, "__aenter__")()
            HAS_FAILED = False
            try:
                TARGET = our_item
                BODY
            except our_support.BaseException:
                HAS_FAILED = True
                if not await our_support.special(MANAGER, "__aexit__")(*our_support.exc_info()):
                    raise
            finally:
                if not HAS_FAILED:
                    await our_support.special(MANAGER, "__aexit__")(None, None, None)
            """
        if isinstance(node, ast.With):
            template = template.replace("await ", "").replace("__a", "__")
        target = item.optional_vars or expression("our_item", node)
        saved = {"MANAGER": self._new_saved(node), "HAS_FAILED": self._new_saved(node)}
        self._expand(template, node, VALUE=item.context_expr, TARGET=target, BODY=body, **saved)

    _compile_asyncwith = _compile_with

    def _compile_try(self, node: Any) -> None:
        """Compile ``try`` as a native ``try``, so that a resumption reenters it and is protected by the same clauses.

        The parts are compiled in source order, which determines the numbers of their awaits.
        """
        # A suspension is a ``return``, which would run the ``finally``. So the ``finally`` becomes a separate, guarded
        # statement around the remainder.
        if node.finalbody:
            final = node.finalbody
            node.finalbody = []
            protected = self.block([node] if node.handlers else node.body)  # Recurses, now without the ``finally``.
            if awaits(*final):
                self._awaiting_finally(node, protected, final)
            else:
                self._plain_finally(node, protected, final)
            return
        if awaits(*(handler.type for handler in node.handlers)):
            raise Unsupported("an await in the class of an except clause", node.lineno)
        node.body = self.block(node.body)
        if awaits(*node.handlers):  # Otherwise the handlers are unchanged, since no resumption has to enter them.
            self._awaiting_handlers(node)
        node.orelse = self.block(node.orelse)
        self._emit_awaiting("TRY", node, TRY=[node])

    def _compile_trystar(self, node: Any) -> None:
        # Between two such clauses, Python keeps the rest of the exception group on its stack, which cannot be saved.
        if awaits(*node.handlers):
            clause = next(handler for handler in node.handlers if awaits(handler))
            advice = (
                "Save the exceptions in that clause, as in 'failed = group.exceptions', and await after the try "
                "statement. Or write 'except ExceptionGroup as group:', in which an await works"
            )
            raise Unsupported("an await in an except* clause", clause.lineno, advice)
        self._compile_try(node)

    def _awaiting_handlers(self, node: ast.Try) -> None:
        """Compile ``except`` clauses with awaits. A resumption re-raises the saved exception to reenter its clause.

        That also makes the exception current again, so that a bare ``raise`` works.
        """
        last_in_body = len(self.sites)
        error = self._new_saved(node)
        for handler in node.handlers:
            body = handler.body
            if handler.name:  # Python would unbind ``as NAME`` at a suspension's ``return``, so bind it by hand.
                template = """
                    NAME = ERROR
                    try: BODY
                    finally:
                        NAME = None
                        del NAME
                    """
                name = ast.copy_location(ast.Name(handler.name, ast.Load()), handler)
                body = statements(template, handler, NAME=name, ERROR=error, BODY=body)
            handler.body = statements(
                "ERROR = our_support.caught(our_at); BODY", handler, ERROR=error, BODY=self._cleanup_block(body)
            )
            handler.name = None
            # A resumption chooses the clause by the number of its await, so that the class is not evaluated twice.
            template = "(our_support.BaseException if our_at <= LAST else ()) if our_at else CLASS"
            caught = handler.type or expression("our_support.BaseException", handler)
            handler.type = expression(template, handler, LAST=len(self.sites), CLASS=caught)
        template = "if FIRST < our_at <= LAST: raise ERROR"
        node.body[:0] = statements(template, node, FIRST=last_in_body, LAST=len(self.sites), ERROR=error)
        self._needed.pop()  # End the lifetime of ``error``: the awaits of the ``else`` do not need it.

    def _plain_finally(self, node: ast.stmt, protected: list[Any], final: list[Any]) -> None:
        """Compile a ``finally`` without an await. A suspension, which sets ``$at`` to -1, must not run it."""
        template = """
            try: PROTECTED
            finally:
                if our_at >= 0: FINAL
            """
        self._emit_awaiting(template, node, PROTECTED=protected, FINAL=final)

    def _awaiting_finally(self, node: ast.Try, protected: list[Any], final: list[Any]) -> None:
        """Compile a ``finally`` with an await.

        The exit reason of the ``try`` body (completion, raise, return, break or continue) is saved in ``ENDING``. A
        resumption repeats that exit to reenter the ``finally``, so that control flow continues correctly after it.
        ``protected`` is the compiled body. A suspension, which sets ``$at`` to -1, must not run the ``final`` block.
        """
        last_protected = len(self.sites)
        exit_reason = self._new_saved(node)
        recorder = _ExitRecorder(exit_reason)  # Makes each ``return``, ``break`` and ``continue`` set ``ENDING``.
        protected = recorder.visit(ast.Module(protected, [])).body
        jumps = [f"if ENDING[0] == {jump!r}: {jump}" for jump in sorted(recorder.jumps)]
        template = """
            try:
                if our_at <= LAST:
                    PROTECTED
                    ENDING = "end", None
                elif ENDING[0] == "raise": raise ENDING[1]
                elif ENDING[0] == "return": return ENDING[1]
                else: JUMPS
            except our_support.BaseException:
                ENDING = "raise", our_support.caught(our_at)
                raise
            finally:
                if our_at >= 0: FINAL
            """
        parts = {"PROTECTED": protected, "JUMPS": statements("\n".join(jumps), node, ENDING=exit_reason)}
        self._emit_awaiting(
            template, node, LAST=last_protected, ENDING=exit_reason, FINAL=self._cleanup_block(final), **parts
        )


class _ExitRecorder(ast.NodeTransformer):
    """Rewrites each ``return``, ``break`` and ``continue`` that leaves a block to save its exit reason first."""

    def __init__(self, exit_reason: _SavedValue) -> None:
        self._exit_reason = exit_reason
        self._n_loops = 0
        #: Which of "break" and "continue" leave the block.
        self.jumps: set[str] = set()

    def visit(self, node: ast.AST) -> Any:
        """Rewrite a jump out of a ``try`` body to save its kind, so that a resumed ``finally`` can repeat the jump."""
        if isinstance(node, (*SCOPES, _SuspendingReturn, ast.expr)):
            return node  # Nothing in a nested scope or an expression leaves the body, and a suspension is no exit.
        if isinstance(node, ast.Return):
            return statements(
                "ENDING = 'return', VALUE; return ENDING[1]", node, ENDING=self._exit_reason, VALUE=node.value
            )
        if isinstance(node, (ast.Break, ast.Continue)) and not self._n_loops:
            jump = type(node).__name__.lower()
            self.jumps.add(jump)
            return statements(f"ENDING = {jump!r}, None; {jump}", node, ENDING=self._exit_reason)
        if not isinstance(node, (ast.For, ast.While)):
            return self.generic_visit(node)
        # A jump in an inner loop's body stays inside the block, but one in that loop's ``else`` does not.
        loop = copy.copy(node)
        self._n_loops += 1
        loop.body = self.visit(ast.Module(node.body, [])).body
        self._n_loops -= 1
        loop.orelse = self.visit(ast.Module(node.orelse, [])).body
        return loop
