# The manual, read by Zensical (`make docs`). Pages are found by folder; nothing is loaded from elsewhere.
site_name: Meshfold
site_description: A distributed mesh runtime over a message broker
docs_dir: docs
site_dir: target/site
theme:
  font: false
  features:
    - navigation.indexes
    - content.code.copy
plugins:
  - search
markdown_extensions:
  - admonition
  - md_in_html
  - tables
  - toc:
      permalink: true
  - pymdownx.highlight
  - pymdownx.superfences
