"""MkDocs hooks: lay the site out as the repository is, so that links work in both, and add the API reference."""

import re
from pathlib import Path

from mkdocs.exceptions import PluginError
from mkdocs.structure.files import File, Files

import concoord_ray as concoord
from concoord_ray import objects
from concoord_ray.runtime.methods import method_flags

ROOT = Path(__file__).parents[1]
SHIPPED = {f"{cls.__module__}.{cls.__name__}": cls for cls in (getattr(objects, name) for name in objects.__all__)}
#: What users meet without importing it from the top of the package.
ALSO_PUBLIC = (
    *("runtime.typed.Options", "config.Config", "testing.faults.Faults"),
    *("testing.in_process.local", "testing.in_process.LocalEnsemble"),
    *("protocol.reports.Inspection", "protocol.reports.Holder", "protocol.reports.Waiting"),
    "protocol.reports.TimerFailure",
    *("protocol.results.ExecutorLoad", "protocol.results.MethodTime"),
)


def on_files(files, config):
    """Return the theme's files, the repository's pages, and pages for the examples and the reference."""
    paths = [path for pattern in ("*.md", "docs/*.*", "deploy/**/*.*") for path in ROOT.glob(pattern)]
    pages = {
        f"examples/{path.stem}.md": f"# {path.name}\n\n```python\n{path.read_text()}```"
        for path in ROOT.glob("examples/*.py")
    }
    return Files(
        [each for each in files if each.src_dir != config.docs_dir]
        + [File(str(path.relative_to(ROOT)), str(ROOT), config.site_dir, False) for path in paths]
        + [_page(config, name, text) for name, text in (pages | _reference()).items()]
    )


def _page(config, name, text):
    page = File(name, None, config.site_dir, False)
    page.content_string = text
    return page


def _reference():
    """Return the pages of the reference, which have all public names."""
    errors, others = [], []
    for name in sorted(set(concoord.__all__) - {*objects.__all__, "MultiLock"}, key=str.swapcase):
        found = getattr(concoord, name)
        (errors if isinstance(found, type) and issubclass(found, Exception) else others).append(name)
    shipped = (
        "Shipped objects\n\nCreate one by `concoord.Lock.remote(...)`. Its methods also have `.remote` and `.aio`."
    )
    sections = {
        "objects": (shipped, [*SHIPPED, "concoord_ray.MultiLock"]),
        "functions": ("Functions and classes", [f"concoord_ray.{name}" for name in (*others, *ALSO_PUBLIC)]),
        "errors": ("Errors and warnings", [f"concoord_ray.{name}" for name in errors]),
    }
    return {
        f"reference/{page}.md": "\n\n".join([f"# {title}", *(f"::: {name}" for name in names)])
        for page, (title, names) in sections.items()
    }


def on_page_markdown(markdown, **_):
    """Point links to source files at the pages for them."""
    markdown = markdown.replace("concoord_ray/config.py)", "reference/functions.md#concoord_ray.config.Config)")
    return re.sub(r"(examples/\w+)\.py\)", r"\1.md)", markdown)


def on_post_build(config):
    """Fail if the reference lacks a method of a shipped object."""
    page = Path(config.site_dir, "reference/objects.html").read_text(encoding="utf-8")
    methods = [f"{path}.{name}" for path, cls in SHIPPED.items() for name in method_flags(cls) if name[0] != "_"]
    if missing := [each for each in methods if f'id="{each}"' not in page]:
        raise PluginError(f"The reference lacks {', '.join(missing)}.")
