# `make site`. hooks.py adds the pages, and takes the navigation from docs/README.md.
site_name: kvpoll
docs_dir: assets
site_dir: ../../out/site
hooks: [hooks.py]
use_directory_urls: false
strict: true
validation: { links: { anchors: warn, absolute_links: warn, unrecognized_links: warn }, nav: { omitted_files: ignore } }
extra_css: [manual.css]
theme:
  name: material
  font: false
  palette: { primary: blue grey }
  features: [navigation.footer, content.code.copy, search.highlight]
markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences:
      custom_fences:
        - name: mermaid
          class: mermaid
          format: !!python/name:pymdownx.superfences.fence_code_format
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } }
plugins:
  - search
