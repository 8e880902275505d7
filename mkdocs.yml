# The manual, read by Zensical (`make docs`). Nothing is loaded from elsewhere.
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
  - search:
      # Not at underscores: `window_by_time` is one word.
      separator: '[\s\-,.:;!?=\[\]()"`/]+'
extra_css:
  - manual.css
markdown_extensions:
  - admonition
  - md_in_html
  - tables
  - toc:
      permalink: true
  - pymdownx.highlight
  - pymdownx.superfences
# The decisions are listed in index.md only.
nav:
  - index.md
  - Start:
      - guide/install.md
      - guide/first-steps.md
      - coming-from/nats-py.md
      - coming-from/faststream.md
      - coming-from/manyfold.md
      - coming-from/reflow.md
  - Guides:
      - guide/consuming.md
      - guide/web.md
      - guide/calls.md
      - guide/sensors.md
      - guide/windows.md
      - guide/alarms.md
      - guide/control.md
      - guide/apps.md
      - guide/testing.md
      - guide/deploy.md
      - guide/console.md
      - guide/trace-a-problem.md
      - guide/notebooks.md
      - guide/sites.md
      - guide/handlers.md
      - guide/durable.md
      - guide/fleets.md
      - guide/history.md
      - guide/failover.md
      - guide/queues.md
      - guide/large-payloads.md
  - Actors:
      - guide/actors.md
      - guide/templates.md
      - guide/network-files.md
      - guide/byte-streams.md
      - guide/networks-on-nodes.md
      - guide/packs.md
  - Operations:
      - operate/three-hosts.md
      - operate/backup.md
      - operate/maintenance.md
      - operate/alerts.md
      - operate/recovery.md
      - guide/joining.md
      - guide/rules.md
      - guide/voters.md
      - guide/own-nats.md
      - guide/containers.md
      - guide/kubernetes.md
      - guide/telemetry.md
  - Concepts:
      - concepts/events.md
      - concepts/accounting.md
      - concepts/lineage.md
      - concepts/grants.md
      - concepts/queries.md
  - Recipes:
      - recipes/graph.md
      - recipes/operators.md
      - recipes/flow.md
      - recipes/queries.md
      - recipes/manifests.md
      - recipes/writes.md
      - recipes/sensors.md
      - recipes/stores.md
      - recipes/actors.md
      - recipes/mesh.md
      - recipes/errors.md
  - Python API:
      - reference/api/index.md
      - reference/api/consensus.md
      - reference/api/core.md
      - reference/api/core.actors.md
      - reference/api/core.errors.md
      - reference/api/core.manifest.md
      - reference/api/core.query.md
      - reference/api/core.sensors.md
      - reference/api/core.stores.md
      - reference/api/core.writes.md
      - reference/api/mesh.md
      - reference/api/ops.packs.md
      - reference/api/security.md
      - reference/api/testing.md
      - reference/api/returned.md
  - Reference:
      - reference/commands.md
      - reference/chart-values.md
      - reference/expressions.md
      - reference/templates.md
      - reference/schemas.md
      - reference/registry.md
      - wire.md
      - batch-format.md
      - engine.md
  - How well it works:
      - status.md
      - reliability.md
      - security.md
      - performance.md
      - parity.md
      - hostile.md
