"""MkDocs hooks: lay the site out as the repository is, so that links work in both, and add the API reference."""

import json
import re
from pathlib import Path

from mkdocs.exceptions import PluginError
from mkdocs.structure.files import File, Files

import concoord_ray as concoord
from concoord_ray import objects, testing
from concoord_ray.config import USER_SETTINGS
from concoord_ray.runtime.methods import method_flags

ROOT = Path(__file__).parents[1]
#: Names that work, but that the reference leaves out, since no program needs them.
OMITTED = {
    # Second names of other methods.
    *("Map.contains_key", "Map.entry_set", "Map.key_set", "Map.put_all"),
    # ``MultiLock`` and ``WorkQueue.processing`` call these.
    *("Lock.acquire_all", "Lock.release_all", "Lock.extend_all", "Lock.lost_all", "WorkQueue.end_processing"),
    # Faults of the package itself.
    *("Diverged", "ProtocolViolation"),
}
NAMES = [name for name in concoord.__all__ if name not in OMITTED]
ERRORS = sorted(
    name for name in NAMES if isinstance(cls := getattr(concoord, name), type) and issubclass(cls, Exception)
)
STABLE = json.loads((ROOT / "tests/package/stable_names.json").read_text(encoding="utf-8"))
CREATING = "Create and call these objects [like any other](handles.md), as in `concoord.{}.remote()`."
#: The reference. Each page has a title, an introduction, and its names in order. A name with a dot is one that users
#: meet without importing it from the top of the package.
REFERENCE = {
    "handles": (
        "Objects and handles",
        """Every class, yours or built-in, creates objects by `remote`, `aio` or `keyed`, and takes a name by `options`.
        You get a `Handle`, whose methods you can call directly, by `remote` or by `aio`. The examples in this reference
        leave out their usual imports, such as `import concoord_ray as concoord`.""",
        "ReplicatedClass runtime.typed.Options Handle Method Family proxy get list_objects delete durable_map",
    ),
    "classes": (
        "Your own classes",
        """[Replicated objects](../docs/objects.md) and [Async methods](../docs/async-methods.md) show how to write a
        class, and [Upgrading a class](../docs/changing-code.md) shows how to upgrade its objects.""",
        """replicated readonly blocking acquires releases Typed method now key random call_later Timer upgrade
        resume""",
    ),
    "locks": (
        "Locks and permits",
        f"{CREATING.format('Lock')} [Distributed locks](../docs/locks.md) has examples.",
        "Lock RLock RWLock MultiLock Semaphore BoundedSemaphore Grant FencedGrant RateLimiter Election lease",
    ),
    "events": ("Events and conditions", CREATING.format("Event"), "Event Condition Barrier CountDownLatch"),
    "queues": (
        "Queues",
        f"{CREATING.format('Queue')} [Work queues](../docs/work-queues.md) has examples for `WorkQueue`.",
        "Queue LifoQueue PriorityQueue WorkQueue Delivery DeadLetter QueueStats",
    ),
    "values": (
        "Counters, maps and sets",
        CREATING.format("Map"),
        "Counter AtomicReference AtomicLong Map Set Watch Change",
    ),
    "ensembles": (
        "Ensembles and settings",
        "[Operating an ensemble](../docs/running.md) shows how to start and stop an ensemble.",
        "init shutdown Ensemble config.Config",
    ),
    "saved-state": (
        "Archives and backups",
        "[Persistence](../docs/keeping-state.md) shows these functions at work.",
        "restart flush take_over backup restore recover",
    ),
    "status": (
        "Status and inspection",
        "These functions give a program what [the command line](../docs/running.md#check-health-and-status) shows.",
        """status ps inspect kill_session cancel_call EnsembleStatus MemberStatus protocol.executor_results.ExecutorLoad
        protocol.executor_results.MethodTime protocol.reports.Uses protocol.reports.ObjectUse
        protocol.reports.ObjectReport
        protocol.reports.SessionUses protocol.reports.Inspection protocol.reports.Holder protocol.reports.Waiting
        protocol.reports.Deadlock protocol.reports.TimerFailure protocol.reports.OutgoingCall
        protocol.monitoring.SuspendedCalls protocol.monitoring.SuspendedCall protocol.monitoring.RecentCall
        protocol.reports.OlderTasks protocol.reports.UpgradeReport""",
    ),
    "testing": (
        "Fixtures for your tests",
        "[Test your code](../docs/your-tests.md) shows how to use the fixtures.",
        """pytest_plugin.concoord_local pytest_plugin.concoord_ensemble pytest_plugin.concoord_faults testing.local
        testing.LocalEnsemble testing.Faults""",
    ),
    "errors": (
        "Errors and warnings",
        "[Errors and failures](../docs/failures.md#errors-and-safe-retries) says what to do about an error.",
        " ".join(ERRORS),
    ),
}
_MODULES = {name.rpartition(".")[0] for _, _, names in REFERENCE.values() for name in names.split()} - {"", "testing"}
#: Matches the private module by which mkdocstrings has found a name, in an anchor or in a link to one.
PRIVATE_PATH = re.compile(rf'(?<=["#])concoord_ray\.(?:{"|".join(_MODULES)})\.')


def on_files(files, config):
    """Return the theme's files, the repository's pages, and pages for the examples and the reference."""
    patterns = "*.md", "docs/*.*", "deploy/**/*.*", "examples/*.md"
    paths = [path for pattern in patterns for path in ROOT.glob(pattern)]
    pages = {
        f"examples/{path.stem}.md": f"# {path.name}\n\n```python\n{path.read_text()}```"
        for path in ROOT.glob("examples/*.py")
    }
    return Files(
        [each for each in files if each.src_dir != config.docs_dir]
        + [File(str(path.relative_to(ROOT)), str(ROOT), config.site_dir, use_directory_urls=False) for path in paths]
        + [_page(config, name, text) for name, text in (pages | _reference()).items()]
    )


def _page(config, name, text):
    page = File(name, None, config.site_dir, use_directory_urls=False)
    page.content_string = text
    return page


def _reference():
    """Return the pages of the reference."""
    return {
        f"reference/{page}.md": "\n\n".join([f"# {title}", introduction, *map(_entry, names.split())])
        for page, (title, introduction, names) in REFERENCE.items()
    }


def _entry(name):
    """Return the entry for a name. A shipped class leaves out what all classes have, and what its shipped base has.

    Only the shipped classes and ``MultiLock`` show a constructor, because users never call those of the others.
    """
    entry = f"::: concoord_ray.{name}"
    if name == "MultiLock":
        return f"{entry}\n    options: {{merge_init_into_class: true}}"
    if name == "config.Config":
        return f"{entry}\n    options: {{members: {list(USER_SETTINGS)}}}"
    if name.startswith("pytest_plugin."):  # Only pytest passes arguments to a fixture.
        return f"{entry}\n    options: {{show_signature: false, separate_signature: false}}"
    if name not in objects.PLAIN:
        return entry
    methods = _own_methods(name)
    entry += f"\n    options: {{merge_init_into_class: true, members: {methods}, inherited_members: {methods}}}"
    if base := _shipped_base(name):
        entry += f"\n\n`{name}` also has all methods of [`{base.__name__}`][concoord_ray.{base.__name__}]."
    return entry


def _shipped_base(name):
    return next((base for base in objects.PLAIN[name].__bases__ if base in objects.PLAIN.values()), None)


def _own_methods(name):
    """Return the public methods of a shipped class, without those of its shipped base and the omitted ones."""
    cls, base = objects.PLAIN[name], _shipped_base(name)
    own = method_flags(cls).keys() - (method_flags(base) if base else ())
    in_order = dict.fromkeys(each for ancestor in cls.__mro__ for each in vars(ancestor))
    return [each for each in in_order if each in own and not each.startswith("_") and f"{name}.{each}" not in OMITTED]


def on_page_markdown(markdown, page, **_):
    """Point links to source files at the pages for them."""
    markdown = markdown.replace("concoord_ray/config.py)", "reference/ensembles.md#concoord_ray.config.Config)")
    if page.file.src_uri == "examples/README.md":
        return markdown.replace(".py)", ".md)")
    return re.sub(r"(examples/\w+)\.py\)", r"\1.md)", markdown)


def on_post_page(output, **_):
    """Put its level of stability beside each name of the reference."""

    def with_level(heading):
        name = PRIVATE_PATH.sub("", heading["id"]).strip('"').removeprefix("concoord_ray.")
        level = "stable" if name in STABLE else "provisional"
        return f'{heading[0]}<a class="level" href="../docs/compatibility.html#{level}">{level}</a>'

    return re.sub(r'(?s)<h\d id=(?P<id>"concoord_ray\.[\w.]+").*?(?=</h\d>)', with_level, output)


def on_post_build(config):
    """Check the reference, and take private paths out of its anchors, so that links to it outlast a module's move."""
    _check_reference(config)
    for path in [*Path(config.site_dir).rglob("*.html"), Path(config.site_dir, "search/search_index.json")]:
        path.write_text(PRIVATE_PATH.sub("", path.read_text(encoding="utf-8")), encoding="utf-8")


def _check_reference(config):
    """Fail unless each public name and shipped method is on exactly one page of the reference, or is omitted."""
    pages = [Path(config.site_dir, f"reference/{page}.html").read_text(encoding="utf-8") for page in REFERENCE]
    names = [*NAMES, *(f"testing.{name}" for name in testing.__all__)]
    names += [f"{name}.{method}" for name in objects.PLAIN for method in _own_methods(name)]
    counts = {name: sum(f'id="concoord_ray.{name}"' in page for page in pages) for name in names}
    if wrong := [f"{name} on {count}" for name, count in counts.items() if count != 1]:
        raise PluginError(f"Each name belongs on one page of REFERENCE in docs/pages.py, not {', '.join(wrong)}.")
