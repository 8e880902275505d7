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
# The decisions are listed in contributing/decisions/index.md only.
nav:
  - index.md
  - Tutorial:
      - tutorial/install.md
      - tutorial/first-steps.md
  - How-to guides:
      - Send and receive:
          - guide/durable.md
          - guide/consuming.md
          - guide/handlers.md
          - guide/calls.md
          - guide/queues.md
          - guide/fleets.md
          - guide/history.md
          - guide/large-payloads.md
          - guide/share-and-read.md
      - Process streams:
          - guide/pipelines.md
          - guide/windows.md
          - guide/failover.md
          - guide/elections.md
      - Build an application:
          - guide/sensors.md
          - guide/alarms.md
          - guide/control.md
          - guide/web.md
          - guide/apps.md
          - guide/testing.md
          - guide/deploy.md
      - Observe and debug:
          - guide/console.md
          - guide/trace-a-problem.md
          - guide/notebooks.md
      - Connect other systems:
          - guide/connectors.md
          - guide/gateways.md
      - Actors:
          - guide/actors.md
          - guide/templates.md
          - guide/library.md
          - guide/network-files.md
          - guide/networks-on-nodes.md
          - guide/byte-streams.md
          - guide/packs.md
      - Coming from:
          - coming-from/nats-py.md
          - coming-from/faststream.md
          - coming-from/manyfold.md
          - coming-from/reflow.md
  - How-to guides for operators:
      - Set up:
          - operate/joining.md
          - operate/rules.md
          - operate/voters.md
          - operate/store.md
          - operate/three-hosts.md
          - operate/containers.md
          - operate/kubernetes.md
          - operate/own-nats.md
          - operate/sites.md
      - Keep it running:
          - operate/telemetry.md
          - operate/alerts.md
          - operate/backup.md
          - operate/maintenance.md
          - operate/recovery.md
  - Explanations:
      - concepts/events.md
      - concepts/accounting.md
      - concepts/lineage.md
      - concepts/grants.md
      - concepts/reliability.md
      - concepts/security.md
      - performance.md
      - status.md
  - Reference:
      - reference/glossary.md
      - reference/platforms.md
      - reference/commands.md
      - reference/settings.md
      - reference/chart-values.md
      - reference/durable-routes.md
      - reference/consumers.md
      - reference/compatibility.md
      - reference/connectors.md
      - reference/actors.md
      - reference/expressions.md
      - reference/templates.md
      - reference/library.md
      - reference/schemas.md
      - reference/registry.md
      - reference/wire.md
      - reference/batch-format.md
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
          - reference/api/library.md
          - reference/api/mesh.md
          - reference/api/ops.packs.md
          - reference/api/security.md
          - reference/api/connectors.md
          - reference/api/testing.md
          - reference/api/returned.md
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
  - For contributors:
      - contributing/architecture.md
      - contributing/engine.md
      - contributing/releasing.md
      - contributing/decisions/index.md
      - contributing/parity.md
      - contributing/security-claims.md
      - contributing/hostile.md
      - contributing/long-runs.md
      - contributing/cryptography-speed.md
