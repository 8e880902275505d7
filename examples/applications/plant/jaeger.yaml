# Jaeger 2, with its traces in a temporary folder, on this machine only.
receivers:
  otlp:
    protocols:
      http: {endpoint: "127.0.0.1:4318"}
exporters:
  jaeger_storage_exporter: {trace_storage: traces}
extensions:
  jaeger_storage:
    backends:
      traces:
        # The backend `memory` of Jaeger 2.12 finds nothing for `error=true`.
        badger: {ephemeral: true, ttl: {spans: 2h}}
  jaeger_query:
    storage: {traces: traces}
    http: {endpoint: "127.0.0.1:16686"}
    grpc: {endpoint: "127.0.0.1:16685"}
service:
  extensions: [jaeger_storage, jaeger_query]
  pipelines:
    traces: {receivers: [otlp], exporters: [jaeger_storage_exporter]}
  telemetry:
    metrics: {level: none}
