# A mesh on one machine: a NATS server, the first node (hub) and a second node (edge). docs/operate/containers.md explains each step.
#
#   docker compose run --rm init                      create the mesh; asks for a passphrase for its root key
#   docker compose up -d nats hub                     start the NATS server and the first node
#   docker compose exec hub meshfold node invite edge      print a join token for one node
#   MESHFOLD_JOIN_TOKEN=... docker compose up -d edge start the second node with that token
#   docker compose exec hub meshfold status           show the state of the mesh
#
# For traces, write COMPOSE_PROFILES=traces and OTLP_ENDPOINT=http://jaeger:4318 into the file .env, run `docker compose up -d`,
# and open http://127.0.0.1:16686.
x-node: &node
  image: ${MESHFOLD_IMAGE:-meshfold}
  build:
    context: .
    args:
      BASE: ${BASE:-python:3.14-slim}
  # A node needs no write access outside its volume, no capabilities and no new privileges.
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  stop_grace_period: 60s
  environment: &traces
    OTEL_EXPORTER_OTLP_ENDPOINT: ${OTLP_ENDPOINT:-}

services:
  init:
    <<: *node
    profiles: [init]
    command:
      [init, --state-dir, /var/lib/meshfold/node, --mesh, home, --nats, "nats://nats:4222", --server-config, /broker/nats-server.conf]
    # The NATS server has a volume of its own, so it cannot read the keys of the mesh.
    volumes: ["hub:/var/lib/meshfold", "broker:/broker"]
    network_mode: none

  nats:
    image: ${NATS_IMAGE:-nats:2.15.4}
    command: ["-c", /broker/nats-server.conf]
    user: "65532:65532"
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    volumes: ["broker:/broker:ro"]
    restart: unless-stopped
    # To connect nodes on other machines, publish the port and pass the address of this machine to `init --nats`.
    # ports: ["4222:4222"]

  hub:
    <<: *node
    command: [node, run]
    volumes: ["hub:/var/lib/meshfold"]
    depends_on: [nats]
    restart: unless-stopped

  edge:
    <<: *node
    command: [node, run, --app, sampler]
    environment:
      <<: *traces
      # Needed only for the first start. After that, the node has its own identity, and the token cannot be used again.
      MESHFOLD_JOIN_TOKEN: ${MESHFOLD_JOIN_TOKEN:-}
    volumes: ["edge:/var/lib/meshfold"]
    depends_on: [hub]
    restart: unless-stopped

  jaeger:
    image: ${JAEGER_IMAGE:-jaegertracing/jaeger:2.12.0}
    profiles: [traces]
    # With its default storage, Jaeger finds nothing for `error=true`.
    command:
      - --config=/etc/jaeger.yaml
      - --set=receivers.otlp.protocols.http.endpoint=0.0.0.0:4318
      - --set=extensions.jaeger_query.http.endpoint=0.0.0.0:16686
    volumes: ["./examples/applications/plant/jaeger.yaml:/etc/jaeger.yaml:ro"]
    tmpfs: [/tmp]
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    # Jaeger has no login, so only this machine can open it. It keeps the traces in memory, for two hours.
    ports: ["127.0.0.1:16686:16686"]
    restart: unless-stopped

volumes:
  hub:
  edge:
  broker:
