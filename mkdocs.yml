# The documentation site. `make site` builds it, and `mkdocs serve` previews it.
# The navigation comes from the lists in deploy/docs/README.md; see deploy/site/hooks.py.
site_name: Posthouse
site_description: AMQP 1.0 routers with a replicated message store
docs_dir: deploy/docs
site_dir: dist/site
strict: true
use_directory_urls: false # so that the links also work without a web server

hooks:
  - deploy/site/hooks.py

theme:
  name: material
  custom_dir: deploy/site/theme
  font: false # the default fonts come from Google's servers
  icon:
    logo: material/email-fast-outline
  palette:
    primary: indigo
  features:
    - navigation.tabs
    - navigation.sections
    - search.highlight

extra_css:
  - posthouse.css

plugins:
  - search:
      # Split a name such as amqp.idle-timeout at the dot but not at the hyphen, so that "idle-timeout" finds just that.
      separator: '[\s.:/=]+'

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - sane_lists
  - toc:
      permalink: true
      toc_depth: 3
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}} # the same anchors as on GitHub
