# The manual, read by Zensical (`make docs`). Nothing is loaded from elsewhere.
site_name: Meshfold
site_description: A distributed mesh runtime over a message broker
docs_dir: docs
exclude_docs: /contributing/decisions/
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
  - mkdocstrings:
      handlers:
        python:
          options:
            extensions: [tools.griffe_extension]
            preload_modules:
              [meshfold_native, meshfold_core, meshfold_actors, meshfold_security, meshfold_consensus, meshfold_mesh,
               meshfold_connectors, meshfold_library, meshfold_ops, meshfold_testing]
            allow_inspection: false
            docstring_style: null
            filters: public
            group_by_category: false
            heading_level: 2
            inherited_members: true
            line_length: 10000 # each longer signature would start a formatter
            merge_init_into_class: true
            separate_signature: true
            show_bases: false
            show_overloads: false
            show_root_toc_entry: false
            show_signature_annotations: true
            show_source: false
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
nav:
  - index.md
  - Tutorial:
      - tutorial/install.md
      - tutorial/first-steps.md
      - guide/gateways.md
      - guide/windows.md
      - guide/alarms.md
      - guide/database.md
      - guide/changes.md
      - guide/testing.md
      - guide/apps.md
      - guide/trace-a-problem.md
  - More tasks:
      - guide/thirty-sites.md
      - guide/billing.md
      - Process events:
          - guide/consuming.md
          - guide/pipelines.md
          - guide/stages.md
          - guide/failover.md
      - Send and receive:
          - guide/durable.md
          - guide/fleets.md
          - guide/history.md
          - guide/late-data.md
          - guide/calls.md
          - guide/control.md
          - guide/queues.md
          - guide/large-payloads.md
      - Connect other systems:
          - guide/gateway-options.md
          - guide/connectors.md
          - recipes/devices.md
          - recipes/connectors.md
          - guide/web.md
          - guide/http-api.md
      - Explore data:
          - guide/console.md
          - guide/notebooks.md
          - guide/diagnostics.md
          - guide/jaeger.md
      - Coming from:
          - coming-from/nats-py.md
          - coming-from/faststream.md
          - coming-from/manyfold.md
          - coming-from/reflow.md
  - Operations:
      - Set up:
          - operate/joining.md
          - operate/rules.md
          - operate/rollouts.md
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
          - operate/upgrade-from-0.4.md
          - operate/recovery.md
          - operate/root-key.md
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
      - reference/limits.md
      - reference/commands.md
      - reference/settings.md
      - reference/chart-values.md
      - reference/durable-routes.md
      - reference/corrected-readings.md
      - reference/consumers.md
      - reference/event-time.md
      - reference/compatibility.md
      - reference/simulation.md
      - reference/lazy-payloads.md
      - reference/remote-calls.md
      - reference/connectors.md
      - reference/messages.md
      - reference/tables.md
      - reference/http-api.md
      - reference/links.md
      - reference/metrics.md
      - reference/state-directory.md
      - reference/expressions.md
      - reference/schemas.md
      - reference/registry.md
      - reference/wire.md
      - reference/calls.md
      - reference/batch-format.md
      - Python API:
          - reference/api/index.md
          - reference/api/actors.md
          - reference/api/consensus.md
          - reference/api/core.md
          - reference/api/core.errors.md
          - reference/api/core.manifest.md
          - reference/api/core.ports.md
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
      - Recipes:
          - recipes/mesh.md
          - recipes/errors.md
  - Toolkit for one process:
      - recipes/graph.md
      - recipes/operators.md
      - recipes/flow.md
      - recipes/queries.md
      - recipes/manifests.md
      - recipes/writes.md
      - recipes/sensors.md
      - recipes/stores.md
  - Actors:
      - guide/actors.md
      - guide/templates.md
      - guide/network-files.md
      - guide/packs.md
      - recipes/actors.md
      - reference/actors.md
      - reference/templates.md
  - Standard library:
      - guide/library.md
      - reference/library.md
  - Contributing:
      - contributing/architecture.md
      - contributing/engine.md
      - contributing/formats.md
      - contributing/releasing.md
      - contributing/security-claims.md
      - contributing/test-coverage.md
