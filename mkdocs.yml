site_name: concoord_ray
site_dir: build/site
use_directory_urls: false # The site also works from a folder, but for its search.
hooks: [docs/pages.py]
theme:
  name: material
  font: false
  features: [navigation.sections, content.code.copy]
extra_css: [docs/site.css]
validation: { omitted_files: warn, anchors: warn, unrecognized_links: warn }
markdown_extensions: [pymdownx.highlight, pymdownx.superfences]
plugins:
  - search
  - mkdocstrings:
      enable_inventory: false # It would list the private paths of modules.
      handlers:
        python:
          options:
            docstring_style: google
            docstring_options: { returns_multiple_items: false, returns_named_value: false }
            docstring_section_style: table
            extensions: [griffe_sphinx] # Reads the `#:` comments of attributes.
            filters: ["!^_", "!^concoord_(?!ensemble|faults|local|call_once)", "!^(object_id|chosen|of_caller)$"]
            group_by_category: false
            inherited_members: true
            members_order: source
            separate_signature: true
            show_bases: false
            show_if_no_docstring: true
            show_labels: false
            show_root_full_path: false
            show_root_heading: true
            show_signature_annotations: true
            show_source: false
not_in_nav: /examples/
nav:
  - Home: README.md
  - docs/tutorial.md
  - docs/service.md
  - examples/README.md
  - docs/pitfalls.md
  - Build an application:
      - docs/objects.md
      - docs/locks.md
      - docs/keys.md
      - docs/work-queues.md
      - docs/time-and-watching.md
      - docs/durable-map.md
      - docs/async-methods.md
      - docs/calling-ray.md
      - docs/from-ray.md
      - docs/library-classes.md
      - docs/your-tests.md
      - docs/changing-code.md
      - docs/tools.md
  - Deploy and operate:
      - docs/running.md
      - docs/keeping-state.md
      - docs/two-clusters.md
      - deploy/README.md
      - deploy/kuberay/README.md
      - docs/monitoring.md
      - docs/failures.md
  - Explanation:
      - docs/how-it-works.md
      - docs/speed.md
      - SECURITY.md
  - API reference:
      - reference/handles.md
      - reference/classes.md
      - reference/locks.md
      - reference/events.md
      - reference/queues.md
      - reference/values.md
      - reference/ensembles.md
      - reference/saved-state.md
      - reference/status.md
      - reference/testing.md
      - reference/errors.md
  - Reference:
      - docs/compatibility.md
      - docs/limits.md
      - docs/details.md
      - docs/glossary.md
      - CHANGELOG.md
  - Contributing:
      - CONTRIBUTING.md
      - ARCHITECTURE.md
      - docs/testing.md
